"""Runs the registered auto-parallelism searches and compares them with a plain mesh."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace
from functools import cached_property
from itertools import product

from geartrain.auto.layout_search.base import LayoutSearch
from geartrain.auto.layout_search.candidate import PlanCandidate
from geartrain.auto.layout_search.evaluator import LayoutEvaluator
from geartrain.auto.layout_search.space import CandidateLayout
from geartrain.common.errors import ConfigurationError
from geartrain.common.options import Option
from geartrain.planning.auto_parallel_summary import describe_gain_over_uniform_layout
from geartrain.planning.predictor import Predictor
from geartrain.planning.search_space import layout_searches
from geartrain.simulator.graph.pipeline_comm_cost import is_heterogeneous_cluster
from geartrain.simulator.rank_memory import most_memory_constrained_rank
from geartrain.strategies.model_parallel.parallel import Parallel

_MAX_RANKS = 128
_MIN_SPEEDUP = 1.03
"""A searched layout is harder to read and to port, so it must beat the best uniform one by this factor."""
_MIN_WAITING_FRACTION = 0.1
"""Below this share of communication and pipeline bubbles, per-layer plans are not expected to gain that much."""


class AutoParallelSearchRunner:
    """Runs several auto-parallelism algorithms for `ranks` devices and a global batch of `batch` samples.

    Args:
        candidates: The configurations found so far, best first.

    Attributes:
        notes: After `run`, the result of each search that did not beat the best uniform layout.
        skipped: After `run`, the names of the searches that apply, but were left out to save time.
    """

    def __init__(self, predict: Predictor, candidates: Sequence[PlanCandidate], ranks: int, batch: int) -> None:
        self._predict = predict
        # Only the job is read from it. Its strategy does not split the batch, so that any batch size is valid.
        self._spec = predict.request.run_spec(Parallel(tp=ranks), ranks, batch)
        self._placement = self._spec.placement()
        self._uniform: PlanCandidate | None = None
        self._meshes = list[CandidateLayout]()
        for candidate in candidates:
            if candidate.batch != batch:
                continue
            if self._uniform is None and (candidate.layout or candidate.strategy.name == "ddp"):
                self._uniform = candidate
            if candidate.layout:
                self._meshes.append(candidate.layout)
        self.notes = list[str]()
        self.skipped = list[str]()

    def run(self) -> list[PlanCandidate]:
        """Return each auto-parallelism result that beats the best layout in which all layers are sharded alike."""
        if self._spec.ranks == 1 or not self._spec.framework_profile.is_eager:
            return []
        winners = []
        for search in layout_searches():
            reason = self._reason_not_to_apply(search)
            if not reason and (reason := self._reason_to_skip(search)):
                self.skipped.append(search.name)
            if reason:
                self.notes.append(f"{search.name}: not run, because {reason}")
                continue
            candidate = self._run_search(replace(search, framework=self._spec.assumed_framework))
            if candidate is None:
                continue
            if not self._uniform or candidate.ranking_score * _MIN_SPEEDUP < self._uniform.ranking_score:
                winners.append(candidate)
            else:
                self.notes.append(f"{search.name}: {describe_gain_over_uniform_layout(candidate)}")
        return winners

    def _reason_not_to_apply(self, search: LayoutSearch) -> str | None:
        if not self._predict.request.optimizer_allows_tensor_sharding:
            return f"it splits tensors, which {self._spec.workload.recipe.optimizer} updates whole"
        best = self._uniform
        if search.scope != "placement" and best and best.strategy.name == "ddp" and not best.activation_checkpoint:
            return "plain data parallelism fits, and is the best uniform layout"
        if search.scope == "layers" and not self._predict.request.layout_space.per_layer_plans:
            return f"the names of your model's modules are unknown; give {Option('task')}"
        return search.reason_not_to_apply(self._placement)

    def _reason_to_skip(self, search: LayoutSearch) -> str | None:
        """A rule of thumb, not a bound: the searches gain where layers wait, or where memory costs time."""
        if self._predict.request.uniform_only:
            return f"several GPU types or counts were compared; give one {Option('gpu')} and one {Option('workers')}"
        on_request = f"predict with {Option('strategies', search.name)} runs it"
        if self._spec.ranks > _MAX_RANKS:
            return f"there are over {_MAX_RANKS} devices; {on_request}"
        best = self._uniform
        if not self._predict.request.prunes or best is None or best.layout is None:
            return None
        if is_heterogeneous_cluster(self._spec.cluster):
            return None
        if best.layout.ep > 1:
            return f"the best uniform layout shards experts, which it cannot do; {on_request}"
        step = best.analytical
        waiting = 1 - step.compute / step.step_time
        if waiting >= _MIN_WAITING_FRACTION:
            return None
        if search.scope != "placement":
            layout = best.layout
            regathers_parameters = layout.sharding.startswith("zero3") and layout.dp_shard > 1 and layout.pp == 1
            if regathers_parameters or best.activation_checkpoint or layout.cpu_offload or step.verdict == "tight":
                return None
            if self._least_data_parallel_step_time * _MIN_SPEEDUP < step.step_time:
                return None
        return f"the best uniform layout leaves little to gain: it waits for {waiting:.0%} of a step; {on_request}"

    @cached_property
    def _least_data_parallel_step_time(self) -> float:
        """An optimistic step time of data parallelism in which each layer has its own sharding and checkpointing.

        A fast layout that needs a little too much memory can borrow some layers from a lean one. Time and memory then
        lie on the line between those of the two.
        """
        assert self._uniform is not None and self._uniform.layout is not None
        best = self._uniform.layout
        spec = self._spec
        space = self._predict.request.layout_space
        compute_model = spec.framework_compute_model
        samples = max(1, best.microbatch_size // (best.tp * best.cp))
        count = max(1, spec.batch // spec.ranks // samples)
        base = CandidateLayout(ranks=spec.ranks, batch=spec.batch, dp_shard=spec.ranks, num_microbatches=count)
        modes = {space.checkpoints[0], space.checkpoints[-1]}  # the searches checkpoint a layer fully or not at all
        fitting = []
        too_large = []
        for sharding, mode in product(space.shardings, modes):
            strategy = replace(base, sharding=sharding, activation_checkpoint=mode).to_parallel_strategy()
            try:
                evaluated = self._predict.costs.evaluate(strategy, self._placement, spec.batch, compute_model)
            except ConfigurationError:
                continue
            memory = most_memory_constrained_rank(evaluated.memory)
            room = (memory.limit or 0) - memory.required_high
            if room >= 0:
                fitting.append((evaluated.seconds, room))
            else:
                too_large.append((evaluated.seconds, room))

        least = math.inf
        for seconds, room in fitting:
            least = min(least, seconds)
            for other_seconds, other_room in too_large:
                share = room / (room - other_room)
                least = min(least, seconds + share * (other_seconds - seconds))
        return least

    def _run_search(self, search: LayoutSearch) -> PlanCandidate | None:
        spec = self._spec
        compute_model = spec.framework_compute_model
        evaluator = LayoutEvaluator(self._predict.costs, self._placement, spec.batch, compute_model)
        self._predict.progress(f"{spec.cluster.name} with {spec.ranks} worker(s): the search of {search.name}")
        problem = "none of its layouts fits with a safe margin"
        try:
            for variant in search.narrowed(self._meshes, self._placement):
                variant.propose_layouts(evaluator)
        except ConfigurationError as error:
            problem = str(error).splitlines()[0]
        strategies = []
        if evaluator.best:
            strategies.append(_without_default_split_points(evaluator.best.strategy, evaluator))
        strategies += search.improved_layouts(self._meshes, evaluator)

        candidates = []
        for strategy in strategies:
            prediction = self._predict(strategy, spec.ranks, spec.batch)
            if prediction and prediction.fits:
                candidate = PlanCandidate(analytical=prediction, found_by=search.name, best_uniform=self._uniform)
                candidates.append(candidate)
        if not candidates:
            self.notes.append(f"{search.name}: {problem}")
        return min(candidates, key=lambda candidate: candidate.ranking_score, default=None)


def _without_default_split_points(strategy: Parallel, evaluator: LayoutEvaluator) -> Parallel:
    shorter = replace(strategy, split_points=None)
    return shorter if evaluator.resolve_strategy_options(shorter) == strategy else strategy
