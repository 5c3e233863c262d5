"""Tries the registered exact strategies that the layout search does not cover, such as those of the papers.

They are found by what they declare, so a new one takes part as soon as it has a cost model. The search is limited by
the work that the cost models declare, and not by a clock. It therefore gives the same result on every machine.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache

from geartrain.auto import rule
from geartrain.auto.candidates import AutoCandidate, CandidateSearch
from geartrain.auto.job import AutoJob
from geartrain.common.compute_accounting import untimed
from geartrain.common.errors import ConfigurationError
from geartrain.core.options.fields import option_types
from geartrain.core.strategy import Strategy, check_task_kind
from geartrain.core.strategy_parser import build_strategy, replace_options, split_name_and_options
from geartrain.core.sync_batch_norm import check_sync_batch_norm
from geartrain.simulator.costs.model import CostModel
from geartrain.simulator.prediction.analytical import predict
from geartrain.simulator.search_space import SearchSpace
from geartrain.strategies.data_parallel.ddp import DDP
from geartrain.strategies.data_parallel.single import Single
from geartrain.strategies.model_parallel.parallel import LayoutStrategy, Parallel
from geartrain.strategies.registry import STRATEGY_REGISTRY, general_strategies

logger = logging.getLogger(__name__)

FORMULA_SECONDS = 1.5
PLANNER_SECONDS = 5.0
"""The declared work for strategies that only evaluate a formula, and for those that search for a plan first."""

# What one prediction takes on one core, rounded up from measurements with 4 to 128 workers.
_SECONDS_PER_PREDICTION = 0.005
_SECONDS_PER_LAYER = 5e-5
_SECONDS_PER_WORKER = 3e-4


@cache
def exact_methods() -> tuple[Strategy, ...]:
    """Return the strategies to try, with their default options."""
    methods = []
    for _, entry in sorted(general_strategies().items()):
        if issubclass(entry.kind, DDP | Single | LayoutStrategy):  # the layout search covers these
            continue
        strategy = entry.kind()
        if _is_eligible(strategy):
            methods.append(strategy)
    return tuple(methods)


def parse_method(text: str) -> Strategy | None:
    """Return the strategy if this search may have chosen it, or else None. The text cannot load a file or any code."""
    try:
        name, options = split_name_and_options(text)
        if name not in STRATEGY_REGISTRY:
            return None
        kind = STRATEGY_REGISTRY[name].kind
        if kind is not Parallel and kind not in map(type, exact_methods()):  # planners resolve to `parallel`
            return None
        types = option_types(kind)
        for option, value in options.items():
            if option not in types or option in ("framework", "replicate", "nvme_path"):  # these may name files
                return None
            if types[option].names_user_class(value):
                return None
        strategy = build_strategy(kind, options)
    except ConfigurationError:
        return None
    return strategy if _is_eligible(strategy) else None


def _is_eligible(strategy: Strategy) -> bool:
    """Return whether `strategy` is exact, has a formula, and needs no other hardware or processes than the workers."""
    if strategy.effect != "exact" or not CostModel.of(strategy).is_analytical or strategy.on_lost_worker == "ends":
        return False
    needs = strategy.requirements
    if needs.aggregating_switch or needs.one_machine or needs.data_dependent or needs.real_batches:
        return False
    return not _has_services(strategy)  # the ranks are placed before `auto` chooses


def _has_services(strategy: Strategy, num_workers: int = 2) -> bool:
    try:
        return bool(strategy.roles(num_workers).services)
    except ConfigurationError:  # its options need another number of workers, with which it is asked again
        return False


@dataclass
class _Budget:
    """The seconds of declared work that remain."""

    seconds: float

    def spend(self, seconds: float) -> bool:
        """Deduct `seconds` and return True, unless they exceed what remains."""
        if seconds > self.seconds:
            return False
        self.seconds -= seconds
        return True


class MethodSearch:
    """Searches `exact_methods` for one job.

    Args:
        time_to_beat: The seconds per step of the best candidate so far.
        replicated: The best that does not split the model and has memory to spare, if any.
    """

    def __init__(self, job: AutoJob, *, time_to_beat: float, replicated: AutoCandidate | None) -> None:
        self._job = job
        self._limit = time_to_beat / rule.TOLERANCE
        self._replicated = replicated
        self._formula_budget = _Budget(FORMULA_SECONDS)
        self._planner_budget = _Budget(PLANNER_SECONDS)

    def best(self, searches: Sequence[CandidateSearch]) -> AutoCandidate | None:
        """Return the best candidate that is clearly faster and suits the task. Earlier `searches` are tried first."""
        found = []
        for search in searches:
            starts = [self._with_memory_options(method, search) for method in exact_methods()]
            starts = [start for start in starts if self._suits_job(start, search)]
            for start in sorted(starts, key=lambda start: self._least_work(start, search)):
                for candidate in self._candidates(start, search):
                    if self._is_worthwhile(candidate):
                        found.append(candidate)

        while found:
            shortest = min(candidate.time_to_quality for candidate in found)
            close = [candidate for candidate in found if candidate.time_to_quality <= rule.TOLERANCE * shortest]
            preferred = min(close, key=_preference)
            if self._suits_task(preferred):
                return preferred
            # Checking is slow, and other options of the same method would most likely fail too.
            found = [candidate for candidate in found if candidate.method is not preferred.method]
        return None

    def _is_worthwhile(self, candidate: AutoCandidate) -> bool:
        if candidate.time_to_quality >= self._limit:
            return False
        if self._replicated is None or not candidate.strategy.splits_model:
            return True
        # Splitting a model restricts the user's code, so it must gain as much as in the layout search.
        baseline = self._replicated.prediction
        if candidate.prediction.spec.casts_parameters:  # compare at the same precision
            baseline = predict(baseline.spec.with_cast_parameters())
        return rule.MIN_GAIN * candidate.time_to_quality < baseline.step_time

    # --- predicting ---

    def _with_memory_options(self, method: Strategy, search: CandidateSearch) -> Strategy:
        """Return `method` with the settings that `ddp` needs to fit on these workers, as far as it has them."""
        if search.plain.verdict == "fits":
            return method
        options: dict[str, object] = {"activation_checkpoint": "full"}
        if search.replicated is not None:
            options["activation_checkpoint"] = search.replicated.layout.activation_checkpoint
            if not method.splits_model:
                options["num_microbatches"] = search.replicated.layout.num_microbatches
        known = option_types(type(method))
        return _with_options(method, {name: value for name, value in options.items() if name in known}) or method

    def _candidates(self, start: Strategy, search: CandidateSearch) -> Iterator[AutoCandidate]:
        """Yield the variants of `start` that fit in memory, as far as the budget allows."""
        if self._planning_seconds(start, search) > 0:
            # A planner tunes itself. If that is too much work, an option may narrow its search.
            is_affordable = self._work(start, search) <= self._planner_budget.seconds
            for variant in [start] if is_affordable else _all_variants(start):
                candidate = self._predict(variant, search, self._planner_budget)
                if candidate is not None:
                    yield candidate
            return

        best = self._predict(start, search, self._formula_budget)
        current = start
        for option in SearchSpace.of(start).options:
            for variant in _variants(current, option):
                candidate = self._predict(variant, search, self._formula_budget)
                if candidate is not None and (best is None or candidate.time_to_quality < best.time_to_quality):
                    best = candidate
                    current = variant
        if best is not None:
            yield best

    def _predict(self, strategy: Strategy, search: CandidateSearch, budget: _Budget) -> AutoCandidate | None:
        if not _is_eligible(strategy) or not budget.spend(self._work(strategy, search)):
            return None
        try:
            if _has_services(strategy, len(search.ranks)):
                return None
            spec = replace(search.plain.spec, strategy=strategy)
            resolved = spec.resolve_strategy(search.placement, spec.framework_compute_model)
            if not self._suits_job(resolved, search) or not self._has_valid_layout(resolved, search):
                return None
            prediction = predict(replace(spec, strategy=resolved))
        except ConfigurationError:
            return None
        if not prediction.fits:
            return None
        return AutoCandidate(
            ranks=search.ranks,
            layout=search.plain_layout,
            exchange=resolved,
            prediction=prediction,
            step_factor=1.0,
            method=type(strategy),
        )

    def _planning_seconds(self, strategy: Strategy, search: CandidateSearch) -> float:
        return CostModel.of(strategy).planning_seconds(self._job.workload, len(search.ranks))

    def _work(self, strategy: Strategy, search: CandidateSearch) -> float:
        """Return the estimated seconds that it takes to resolve and predict `strategy`."""
        seconds = _SECONDS_PER_PREDICTION + self._planning_seconds(strategy, search)
        return seconds + _SECONDS_PER_LAYER * len(self._job.workload.layers) + _SECONDS_PER_WORKER * len(search.ranks)

    def _least_work(self, start: Strategy, search: CandidateSearch) -> float:
        return min(self._work(variant, search) for variant in (start, *_all_variants(start)))

    # --- what the job allows ---

    def _suits_job(self, strategy: Strategy, search: CandidateSearch) -> bool:
        """Return whether, by its declarations, `strategy` gives the weights of `ddp` in this job."""
        job = self._job
        if job.workload.sparse_gradient_modules and not CostModel.of(strategy).includes_sparse_gradients:
            return False
        if strategy.splits_model and (not job.can_split_weights or search.placement.speeds is not None):
            return False
        if (strategy.splits_model or strategy.requirements.whole_model) and not job.is_traced:
            return False
        return not (job.depends_on_batch_split and strategy.requirements.uneven_replicas)

    def _has_valid_layout(self, resolved: Strategy, search: CandidateSearch) -> bool:
        """Return whether the job allows the ways in which `resolved` divides the batch and the tensors."""
        job = self._job
        num_workers = len(search.ranks)
        if resolved.may_use_microbatches(num_workers) and (job.depends_on_batch_split or not job.can_use_microbatches):
            return False
        _, num_shards = resolved.data_shard(0, num_workers)
        if num_shards != num_workers and (job.depends_on_batch_split or job.has_data_per_worker):
            return False

        shards_tensors = resolved.splits_model and not resolved.requirements.sequential_model
        if isinstance(resolved, Parallel):
            plans = resolved.layout(num_workers).plans
            if any(plan.tensor or plan.context or plan.expert for plan in plans):  # as in the layout search
                return False
            shards_tensors = any(plan.optim_shard for plan in plans)
        disks = {job.disk_by_rank[rank] for rank in search.ranks} if job.disk_by_rank else set()
        return not (shards_tensors and len(disks) > 1)

    def _suits_task(self, candidate: AutoCandidate) -> bool:
        """Return whether the candidate can train the task, at its predicted speed, and be resumed."""
        strategy = candidate.strategy
        if parse_method(str(strategy)) != strategy:
            return False
        task = self._job.task
        if task is None:
            return True
        try:
            check_task_kind(strategy, task)
            if task.sync_batch_norm:
                check_sync_batch_norm(strategy)
            with untimed():
                strategy.check_task(task, len(candidate.ranks))
                return not strategy.warnings_for_task(task)
        except ConfigurationError as error:
            logger.info("auto leaves out %s: %s", strategy, error)
            return False


def _preference(candidate: AutoCandidate) -> tuple[bool, bool, float]:
    """Order candidates of about the same speed: whole replicas first, then those that resume at any size."""
    strategy = candidate.strategy
    return strategy.splits_model, strategy.on_resize == "refused", candidate.time_to_quality


def _with_options(strategy: Strategy, options: Mapping[str, object]) -> Strategy | None:
    try:
        return replace_options(strategy, **options)
    except ConfigurationError:
        return None


def _variants(strategy: Strategy, option: str) -> list[Strategy]:
    """Return `strategy` with each other value of `option` in its search space that it accepts."""
    variants = []
    for value in SearchSpace.of(strategy).options[option]:
        variant = _with_options(strategy, {option: value})
        if variant is not None and variant != strategy:
            variants.append(variant)
    return variants


def _all_variants(strategy: Strategy) -> list[Strategy]:
    variants = []
    for option in SearchSpace.of(strategy).options:
        variants += _variants(strategy, option)
    return variants
