"""Lists the combinations that a job can run, predicts them with their own cost models, and applies the rule."""

from __future__ import annotations

import math
import re
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace

from geartrain.common.errors import ConfigurationError, InsufficientMemoryError, StrategyError
from geartrain.common.units import format_memory, format_time
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.compute.models import ComputeModel
from geartrain.simulator.costs.cache import CostCache, EvaluatedStrategy
from geartrain.simulator.costs.model import CostModel
from geartrain.simulator.costs.terms import local_batch_sizes, set_node_speeds, slowest_worker_compute
from geartrain.simulator.rank_memory import most_memory_constrained_rank
from geartrain.simulator.workload.spec import Layer, Workload
from geartrain.strategies.data_parallel.ddp import DDP
from geartrain.strategies.model_parallel.fsdp import FSDP
from geartrain.strategies.model_parallel.hsdp import HSDP
from geartrain.strategies.model_parallel.parallel import Parallel
from geartrain.strategies.registry import parse
from geartrain.training.core.strategy import Strategy
from geartrain.training.core.strategy_parser import replace_options
from geartrain.training.core.sync_batch_norm import check_sync_batch_norm
from geartrain.training.task.batch import Batches
from geartrain.training.task.definition import Task, data_sources
from geartrain.training.task.dry_run import has_batch_norm
from geartrain.training.task.meta_model import build_meta_model
from geartrain.tuning.auto import rule

_NUM_SMALL_BUCKETS = 8
_MAX_LISTED_VALUES = 8

_CHOICE_TOKEN = re.compile(
    r"(replicate=)?(single|ddp|local_sgd|fsdp|hsdp|parallel)"
    r"|codec=(bf16|int8|int4|low_rank)"
    r"|(period|rank|bucket_size|dp_shard|num_microbatches|activation_checkpoint)=[\w.]+"
)


@dataclass(frozen=True, kw_only=True)
class AutoJob:
    """What a strategy is chosen for.

    Attributes:
        workload, placement, batch, compute_model: See `CostModel.step_cost`. `placement` has the speeds of the shares.
        task: None in a prediction and in a user's loop.
        steps: The length of the run, or None if it is not known.
        exact: Whether the weights must be those of `ddp`.
        is_elastic: Whether the job is elastic.
        builds_model: False in a user's loop, whose model can be neither sharded nor run in micro-batches.
    """

    workload: Workload
    placement: Placement
    batch: int
    compute_model: ComputeModel
    task: Task | None = None
    steps: int | None = None
    exact: bool = False
    is_elastic: bool = False
    builds_model: bool = True


@dataclass(frozen=True, kw_only=True)
class Choice:
    """A chosen strategy, and the reasons for it.

    Attributes:
        headline: Completes "Chose STRATEGY: ".
        reasons: Further lines, by label.
        speeds: The speed of each node, to which its share of the batch is proportional; None for equal shares.
        step_time: The predicted seconds per step, or None if nothing was predicted.
    """

    strategy: Strategy
    headline: str
    reasons: dict[str, str]
    speeds: tuple[float, ...] | None = None
    step_time: float | None = None

    def lines(self) -> dict[str, str]:
        """Return all that is shown, by label."""
        return {"Chose": f"{self.strategy}: {self.headline}", **self.reasons}

    def with_reason(self, label: str, text: str) -> Choice:
        """Return a copy with one more line, which comes first."""
        return replace(self, reasons={label: text, **self.reasons})


def parse_choice(text: object) -> Strategy:
    """Parse an earlier choice. It comes from a checkpoint or another node, and so must not name any code to run.

    Raises:
        StrategyError: If `auto` never chooses such a strategy.
    """
    if not isinstance(text, str) or not all(_CHOICE_TOKEN.fullmatch(token) for token in re.split("[:,]", text)):
        raise StrategyError(f"auto cannot continue a training with {text!r}; give that strategy itself")
    return parse(text)


def choose(job: AutoJob) -> Choice:
    """Return the strategy for `job`. Raises `InsufficientMemoryError` if the model fits in no layout."""
    costs = CostCache(job.workload)
    plain = costs.evaluate(DDP(), job.placement, job.batch, job.compute_model)
    base = find_layout(job)
    candidates = []
    estimates = []
    for strategy, step_factor in _combinations(job, base):
        evaluated = _evaluate(job, costs, strategy)
        if evaluated is None or (strategy != base and not evaluated.fits_with_margin):
            continue
        candidates.append(evaluated.strategy)
        estimate = rule.Estimate(
            step_time=_step_time(job, evaluated),
            step_factor=step_factor,
            is_exact=strategy.effect == "exact",
            period=_exchange_strategy(strategy).steps_per_period,
        )
        estimates.append(estimate)
        if strategy == base and estimate.step_time <= rule.TOLERANCE * evaluated.cost.compute:
            break  # the rule would take no other, and predicting a codec takes seconds of imports
    index = rule.choose(estimates, job.steps)
    chosen = estimates[index]

    headline = f"about {format_time(chosen.step_time)} a step"
    reasons = {}
    if job.placement.speeds is not None:
        sizes = local_batch_sizes(job.placement, job.batch, candidates[index].data_shard)
        reasons["Batch"] = f"{list_values([str(size) for size in sizes])} samples"
    if base != DDP():
        rank = most_memory_constrained_rank(plain.memory)
        needed = format_memory(rank.required_high)
        reasons["Memory"] = f"ddp would need up to {needed} of a device's {format_memory(rank.limit or 0)}"
    elif candidates[index] != DDP() or job.placement.speeds is not None:
        headline += f", against {format_time(_plain_step_time(job))} for ddp"
    reasons["Learning"] = _describe_learning(job, chosen, estimates)
    return Choice(
        strategy=candidates[index],
        headline=headline,
        reasons=reasons,
        speeds=job.placement.speeds,
        step_time=chosen.step_time,
    )


def list_values(texts: Sequence[str]) -> str:
    """Join numbers or quantities as in "10, 6 and 6". Of many, give the first and the last."""
    if len(texts) > _MAX_LISTED_VALUES:
        return f"{texts[0]}, ..., {texts[-1]}"
    if len(texts) == 1:
        return texts[0]
    return f"{', '.join(texts[:-1])} and {texts[-1]}"


def _describe_learning(job: AutoJob, chosen: rule.Estimate, estimates: Sequence[rule.Estimate]) -> str:
    if chosen.is_exact:
        if job.exact or job.placement.num_workers == 1:
            return "exact, as with ddp"
        return "exact, as with ddp; sending less would gain too little"
    exact_time = min(estimate.step_time for estimate in estimates if estimate.is_exact)
    text = "the weights will differ from ddp's"
    if chosen.step_factor > 1:
        text += f", and may need {chosen.step_factor:g} times the steps"
    return f"{text}; `auto:exact=true` keeps them ({format_time(exact_time)} a step)"


# --- shares of the batch ---


def with_batch_shares(job: AutoJob) -> AutoJob:
    """Return `job` with shares in proportion to speed, if they shorten its step and the task can take them."""
    placement = job.placement
    if placement.speeds is not None or "batch_split" in placement.cluster.model_fields_set:  # the user has decided
        return job
    if len(placement.representative_ranks) == 1 or job.is_elastic:
        return job
    cluster = placement.cluster.model_copy(update={"batch_split": "speed"})
    split = set_node_speeds(Placement(cluster, placement.num_workers), job.workload, job.batch, job.compute_model)
    equal = slowest_worker_compute(job.workload, placement, job.batch, job.compute_model)
    unequal = slowest_worker_compute(job.workload, split, job.batch, job.compute_model)
    if rule.TOLERANCE * (unequal.forward_backward + unequal.update) > equal.forward_backward + equal.update:
        return job
    shared = replace(job, placement=split)
    if job.task is not None and not _takes_shares(job.task, shared):
        return job
    costs = CostCache(job.workload)
    if not costs.evaluate(DDP(), split, job.batch, job.compute_model).fits_with_margin:
        return job
    return shared


def _takes_shares(task: Task, job: AutoJob) -> bool:
    if _has_clients(task):  # a share would also change a client's weight
        return False
    batches = task.batches(0, job.placement.num_workers, job.batch, 0)
    if getattr(type(batches), "set_local_batch_sizes", Batches.set_local_batch_sizes) is Batches.set_local_batch_sizes:
        return False
    if task.sync_batch_norm or not has_batch_norm(build_meta_model(task)):
        return True
    # Batch statistics depend on the shares, and a single sample has none.
    return not job.exact and min(local_batch_sizes(job.placement, job.batch)) > 1


def _has_clients(task: Task | None) -> bool:
    source = None if task is None else data_sources(task).get("train_data")
    return source is not None and source.has_clients


# --- the candidates ---


def find_layout(job: AutoJob) -> Strategy:
    """Return the first exact layout that fits in memory with a margin, or else the first that fits at all."""
    if not job.builds_model:
        return DDP()
    costs = CostCache(job.workload)
    found = []
    for layout in _layouts(job):
        evaluated = _evaluate(job, costs, layout)
        if evaluated is None:
            continue
        if evaluated.fits_with_margin:
            return layout
        found.append((layout, evaluated))
    for layout, evaluated in found:
        if evaluated.fits:
            return layout
    ranks = [most_memory_constrained_rank(evaluated.memory) for _, evaluated in found]
    smallest = min(ranks, key=lambda rank: rank.total)
    raise InsufficientMemoryError(
        f"the smallest layout that auto tries needs {format_memory(smallest.total)} of a device's "
        f"{format_memory(smallest.limit or 0)}.\n  give more workers, or let `geartrain plan` try other ways to save "
        "memory",
        required_bytes=smallest.total,
        available_bytes=smallest.limit or 0,
    )


def _layouts(job: AutoJob) -> Iterator[Strategy]:
    """Yield the exact layouts, from the one that communicates least to the one that needs the least memory."""
    placement = job.placement
    counts = [1]
    # Micro-batches would change batch statistics, and a loss that compares the samples of a batch.
    is_splittable = not job.workload.recipe.is_contrastive
    if is_splittable and (job.task is None or not has_batch_norm(build_meta_model(job.task))):
        smallest_share = min(local_batch_sizes(placement, job.batch))
        counts = [2**power for power in range(smallest_share.bit_length())]

    replicas: list[Strategy] = [DDP()]
    per_node = math.gcd(*Counter(placement.nodes).values())
    if job.is_elastic and per_node > 1:
        replicas.append(Parallel(dp_shard=per_node, replicate=DDP()))
    elif 1 < per_node < placement.num_workers:
        replicas.append(HSDP(dp_shard=per_node))
    if placement.num_workers > 1 and not job.is_elastic:
        replicas.append(FSDP())
    for replica in replicas:
        for checkpoint in ("none", "full"):
            for count in counts:
                options: dict[str, object] = {"activation_checkpoint": checkpoint}
                if count > 1:
                    options["num_microbatches"] = count
                yield replace_options(replica, **options)


def _combinations(job: AutoJob, base: Strategy) -> Iterator[tuple[Strategy, float]]:
    """Yield the combinations of the rule in the layout `base`, mildest first, each with its step factor."""
    yield base, 1.0
    if job.placement.num_workers == 1 or type(base) is FSDP:  # there is only one replica
        return
    for text, step_factor in rule.STEP_FACTORS.items():
        exchange = parse(text)
        if job.exact and exchange.effect != "exact":
            continue
        # The factors hold for workers whose data is alike. Replicas drift further apart on their clients' data.
        if exchange.effect == "local" and _has_clients(job.task):
            continue
        if exchange.needs_dense_gradients and job.workload.sparse_gradient_modules:
            continue
        variants = [] if exchange == DDP() else [exchange]
        # A small model fills only one bucket of the usual size, which cannot overlap with backward.
        bucket_size = 2 ** (job.workload.gradient_bytes // _NUM_SMALL_BUCKETS).bit_length()
        if isinstance(exchange, DDP) and isinstance(base, DDP) and bucket_size < (exchange.bucket_size or 0):
            variants.append(replace(exchange, bucket_size=bucket_size))
        for variant in variants:
            yield _in_layout(variant, base), step_factor


def _in_layout(exchange: Strategy, base: Strategy) -> Strategy:
    options = {"num_microbatches": base.num_microbatches, "activation_checkpoint": base.activation_checkpoint}
    if isinstance(base, HSDP | Parallel):
        return replace_options(Parallel(dp_shard=base.dp_shard, replicate=exchange), **options)
    return replace_options(exchange, **options)


def _exchange_strategy(strategy: Strategy) -> Strategy:
    """Return the strategy that runs between the replicas."""
    if isinstance(strategy, Parallel) and strategy.replicate is not None:
        return strategy.replicate
    return strategy


def _evaluate(job: AutoJob, costs: CostCache, strategy: Strategy) -> EvaluatedStrategy[Strategy] | None:
    """Return the cost of `strategy`, or None if the job cannot run it."""
    if strategy == DDP():  # if even that is refused, the user must see why
        return costs.evaluate(strategy, job.placement, job.batch, job.compute_model)
    if job.is_elastic and not strategy.supports_elastic:
        return None
    is_sharded = _exchange_strategy(strategy) is not strategy or isinstance(strategy, FSDP)
    if is_sharded and job.workload.sparse_gradient_modules:
        return None
    try:
        if job.task is not None:
            strategy.check_task(job.task, job.placement.num_workers)
            if job.task.sync_batch_norm:
                check_sync_batch_norm(strategy)
        return costs.evaluate(strategy, job.placement, job.batch, job.compute_model)
    except ConfigurationError:
        return None


# --- step times ---


def _plain_step_time(job: AutoJob) -> float:
    """Return the step time of `ddp` as it runs by default."""
    equal = replace(job, placement=Placement(job.placement.cluster, job.placement.num_workers))
    return _step_time(equal, CostCache(job.workload).evaluate(DDP(), equal.placement, job.batch, job.compute_model))


def _step_time(job: AutoJob, evaluated: EvaluatedStrategy[Strategy]) -> float:
    if not job.workload.sparse_gradient_modules or not isinstance(evaluated.strategy, DDP):
        return evaluated.seconds
    # Its cost model counts whole tables, but `ddp` sends only the rows that a step has touched.
    workload = replace(job.workload, layers=tuple(_with_touched_rows(job, layer) for layer in job.workload.layers))
    return CostModel.of(evaluated.strategy).step_cost(workload, job.placement, job.batch, job.compute_model).step_time


def _with_touched_rows(job: AutoJob, layer: Layer) -> Layer:
    """Shrink a sparse table to the size whose all-reduce sends as much as the all-gather of its touched rows."""
    if layer.name not in job.workload.sparse_gradient_modules:
        return layer
    lookups = job.batch * sum(kernel.lookup.per_sample for kernel in layer.forward_kernels if kernel.lookup)
    parameters = []
    for parameter in layer.parameters:
        rows = max(1, min(parameter.shape[0], round(lookups / 2)))
        parameters.append(replace(parameter, shape=(rows, *parameter.shape[1:])))
    return replace(layer, parameters=tuple(parameters))
