"""DeAR: splits each all-reduce so that it overlaps with both backward and the next forward.

Consecutive modules are fused into groups 1..G, in forward order, up to a size threshold. With P workers:

    backward     when the gradients of group g are ready, and those of g+1..G are in flight
                     RS(g):  shard_j <- sum_i weight_i * g_i         on worker j, its P-th part of the group
    step         wait for all RS;  start AG(1)
    forward      before the first module of group g runs
                     wait for AG(g):  all workers get all shards;  start AG(g+1)
                     w_g <- step of the optimizer with the sum       for the parameters of the group

RS is a reduce-scatter and AG an all-gather. Gradients are gathered rather than parameters, so every worker has the same
optimizer work and state. See `geartrain.papers.dear.cost` for the timing.

    t_DeAR = max(t_ff, t_ag) + max(t_bp, t_rs)      divisible transfers, t_rs = t_ag = t_ar / 2 (derived)
    t_WFBP = t_ff + max(t_bp, t_ar)                 at t_bp = 2 t_ff the gain is at most 1.25, at t_ar = 4 t_ff

Differs from the paper: modules may run in any order, with less overlap if it is not the registration order. A group is
updated all at once, before its first module. The pending update is applied before an evaluation, a checkpoint and the
end of training (the original loses the last one). Gradients are weighted per worker instead of divided by P. Native
collectives pad each group by fewer than P elements; the ring needs no padding. The authors give both 1 to 100 MB and 1
to 256 MB as bounds of the threshold; the former are used.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from geartrain.comm.exchange_options import AggregatorOption, CodecOptions
from geartrain.common.errors import StrategyError
from geartrain.compare.conformance.claims import Claims, Equivalence
from geartrain.core.gradients.bucket_plan import DEFAULT_BUCKET_SIZE
from geartrain.core.options.fields import Count, Size
from geartrain.core.strategy import OnResize, Paper, Requirements, TrainingEffect
from geartrain.papers.dear.cost import (
    DeARBucketTimes,
    DeARExchange,
    estimate_step_time,
)
from geartrain.papers.dear.tuner import BayesianTuner
from geartrain.papers.shared.deferred_update_cost import (
    bucket_optimizer_step_time,
    bucket_parameters_by_module,
    layer_indices_by_bucket,
)
from geartrain.simulator.costs import terms as cost_terms
from geartrain.simulator.costs.bucket import make_time_estimator
from geartrain.simulator.costs.model import CostModel
from geartrain.simulator.costs.terms import (
    DEFAULT_COMPUTE,
    ComputeModel,
    Cost,
    Placement,
    Traffic,
    Workload,
    sum_traffic,
)
from geartrain.simulator.descriptions import describes
from geartrain.simulator.graph.checkpointed_workload import checkpointed_workload
from geartrain.simulator.search_space import SearchSpace
from geartrain.simulator.step_cost import sum_traffic_by_rank
from geartrain.strategies.checkpointing import CheckpointingStrategy
from geartrain.strategies.data_parallel.ddp import DDP
from geartrain.strategies.data_parallel.single import Single

if TYPE_CHECKING:
    from geartrain.comm.exchange.parts import ExchangeParts
    from geartrain.core.strategy_api import Context, StepHooks, Task, TrainingLoop

_MIN_TUNED_BUCKET_BYTES = 10**6
_MAX_TUNED_BUCKET_BYTES = 10**8


@dataclass(frozen=True, kw_only=True)
class DeAR(CodecOptions, CheckpointingStrategy):
    """Overlaps a reduce-scatter with backward, and the all-gather and update with the next forward.

        backward        reduce-scatter each group of modules as soon as its gradients are ready
        next forward    for each group: wait for its all-gather, start the next one, update the group, run it

    With a `codec` or an `aggregator`, the two halves are those of `ddp:exchange=all_to_all`, and so are the bytes. The
    codec must encode blocks independently: "fp16", "bf16", "int8", "int4" or "qsgd".

    Args:
        bucket_size: largest size of a group of consecutive modules; none: one group. 25 MB in the paper's code, 25 MiB
            here, as in `ddp`.
        modules_per_bucket: number of modules per group, instead of `bucket_size`; 1: no fusion. 4 in the paper's code.
        exchange: "native": the backend's collectives; "ring": geartrain's own, built from sends and receives.
        tune: optimise the bucket size during training, between 1 and 100 MB, starting at `bucket_size`: 10 trials of 5
            steps, by Bayesian optimisation. All workers use the choice of worker 0.
        aggregator: "mean", weighted by samples; "median" of each element; or your own `geartrain.Aggregator`.

    Costs, per worker and step, for M bytes of gradients on P workers: 2 M (P - 1)/P bytes in 2 (P - 1) messages per
    group, like an all-reduce. Padding adds less than 4 P bytes to each native collective. Memory: one extra copy of the
    gradients, plus 1/P of a copy with native collectives. Tuning sends 8 bytes to each worker every 5 steps, 10 times.

    Use it if backward cannot hide the communication: the next forward hides more. Otherwise it can be slower than
    `ddp`. If a task's update needs all gradients at once, as with `max_grad_norm` or float16, it still trains
    correctly, but the all-gathers no longer overlap with forward. Nor do they in your own loop, where it gains nothing
    over `ddp`. Small first groups expose less communication; large groups save latency.

    Example:
        >>> str(DeAR(modules_per_bucket=4, exchange="ring"))
        'dear:modules_per_bucket=4,exchange=ring'
    """

    name = "dear"
    summary = "all-reduce in two halves: reduce-scatter during backward, all-gather during the next forward"
    paper = Paper(
        title="DeAR: Accelerating Distributed Deep Learning with Fine-Grained All-Reduce Pipelining",
        authors="Lin Zhang, Shaohuai Shi, Xiaowen Chu, Wei Wang, Bo Li, Chengjian Liu",
        year=2023,
        venue="ICDCS 2023, arXiv 2302.12445",
        section="abstract and the authors' code; the analytical models are derived",
    )
    needs_dense_gradients = True
    requirements = Requirements(attachable=True, whole_model=True)

    bucket_size: Size | None = DEFAULT_BUCKET_SIZE
    modules_per_bucket: Count | None = None
    exchange: DeARExchange = "native"
    tune: bool = False
    aggregator: AggregatorOption | object = "mean"

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.modules_per_bucket is not None and (self.bucket_size != DEFAULT_BUCKET_SIZE or self.tune):
            raise StrategyError(
                f"dear: modules_per_bucket={self.modules_per_bucket} cannot be combined with bucket_size or tune.\n"
                "  give either modules_per_bucket, or bucket_size and tune"
            )
        size = self.bucket_size
        is_tunable = size is not None and _MIN_TUNED_BUCKET_BYTES <= size <= _MAX_TUNED_BUCKET_BYTES
        if self.tune and not is_tunable:
            raise StrategyError("dear: tune=true needs a bucket_size to start from, between 1 MB and 100 MB")
        if self.is_encoded:
            self.exchange_parts.check_num_workers(1)
            if self.tune or self.exchange != "native":
                raise StrategyError(
                    f"{self}: a codec or an aggregator needs fixed groups, and the backend's all-to-all.\n"
                    "  leave out tune and exchange"
                )

    @property
    def is_encoded(self) -> bool:
        """Whether gradients pass through a codec."""
        return self.has_codec_options or self.aggregator != "mean"

    @property
    def exchange_parts(self) -> ExchangeParts:
        """The codec and the aggregator, with the exchange that carries them. This imports PyTorch."""
        from geartrain.papers.dear.encoded import in_two_halves

        return in_two_halves(self.parts_with(aggregator=self.aggregator), self)

    @property
    def effect(self) -> TrainingEffect:
        return "lossy" if self.is_encoded else "exact"

    @property
    def on_resize(self) -> OnResize:
        return "own" if self.is_encoded else "equal"

    def reshard_state(self, states: Sequence[dict[str, Any]], rank: int, num_workers: int) -> dict[str, Any]:
        from geartrain.checkpoint.resharding import reshard_exchange_state

        if self.is_encoded:
            return reshard_exchange_state(states, rank, num_workers)
        return super().reshard_state(states, rank, num_workers)

    @property
    def profiling_steps(self) -> int:
        return 1  # The first update, which creates the optimizer's state, runs in the second step.

    def attach(self, ctx: Context, loop: TrainingLoop) -> StepHooks:
        from geartrain.core.strategy_api import NoOpHooks
        from geartrain.papers.dear.encoded import EncodedDeARHooks, EncodedDeARReducer
        from geartrain.papers.dear.reducer import DeARHooks, DeARReducer

        self._reject_checkpointing_in_attach()
        if ctx.num_workers == 1:
            return NoOpHooks()
        if self.is_encoded:
            parts = self.exchange_parts
            bucket_size = self.bucket_size if self.modules_per_bucket is None else None
            encoded = EncodedDeARReducer(
                parts, ctx, loop, bucket_size=bucket_size, modules_per_bucket=self.modules_per_bucket
            )
            return EncodedDeARHooks(ctx, loop, encoded, parts)
        tuner = None
        if self.tune:
            assert self.bucket_size is not None, "checked in `__post_init__`"
            tuner = BayesianTuner(_MIN_TUNED_BUCKET_BYTES, _MAX_TUNED_BUCKET_BYTES, start=float(self.bucket_size))
        reducer = DeARReducer(
            ctx,
            loop,
            bucket_size=self.bucket_size,
            modules_per_bucket=self.modules_per_bucket,
            exchange=self.exchange,
            tuner=tuner,
        )
        return DeARHooks(ctx, loop, reducer)

    def warnings_for_task(self, task: Task) -> tuple[str, ...]:
        from geartrain.core.optim.optimizer_step import blocked_overlap_warnings

        return blocked_overlap_warnings(task, "the all-gathers do not overlap with forward")


@describes(DeAR)
class DeARCostModel(CostModel):
    """The cost of a step of `dear`."""

    strategy: DeAR

    def step_cost(
        self, workload: Workload, placement: Placement, batch: int, compute_model: ComputeModel = DEFAULT_COMPUTE
    ) -> Cost:
        strategy = self.strategy
        workload = checkpointed_workload(workload, strategy.activation_checkpoint)
        if placement.num_workers == 1:
            return CostModel.of(Single()).step_cost(workload, placement, batch, compute_model)
        compute = cost_terms.slowest_worker_compute(workload, placement, batch, compute_model)
        bucket_size = strategy.bucket_size if strategy.modules_per_bucket is None else None
        groups = bucket_parameters_by_module(workload, bucket_size, strategy.modules_per_bucket)
        cost_by_numel: dict[int, _BucketCommCost] = {}  # Repeated layers give many groups of the same size.
        group_costs = []
        for group in groups:
            numel = sum(workload.parameters[index].numel for index in group)
            if numel not in cost_by_numel:
                cost_by_numel[numel] = self._bucket_comm_cost(numel, workload, placement, compute_model)
            group_costs.append(cost_by_numel[numel])

        shard_bytes = sum(group_cost.shard_bytes for group_cost in group_costs)
        update = [bucket_optimizer_step_time(group, workload, placement, compute_model) for group in groups]
        scatter = [group_cost.reduce_scatter_seconds for group_cost in group_costs]
        gather = [group_cost.all_gather_seconds for group_cost in group_costs]
        encoding = sum(group_cost.encode_seconds for group_cost in group_costs)
        decoding = [group_cost.decode_seconds for group_cost in group_costs]
        residual_bytes = sum(group_cost.residual_bytes for group_cost in group_costs)
        group_times = DeARBucketTimes(
            layers=layer_indices_by_bucket(workload, groups),
            reduce_scatter_seconds=scatter,
            all_gather_seconds=gather,
            optimizer_seconds=[sum(seconds) for seconds in zip(decoding, update, strict=True)],
        )
        # While forward waits for an all-gather, the host launches the later kernels, which then run without gaps.
        device_bound = estimate_step_time(compute.queued_forward, compute.queued_backward, group_times)
        ready = cost_terms.grad_ready_times(compute, workload, groups)
        host_bound = sum(update) + cost_terms.queued_transfers_finish_time(ready[::-1], scatter[::-1])
        compute_seconds = max(sum(update) + compute.forward_backward, compute.host)
        exposed = max(device_bound - sum(decoding), host_bound, compute_seconds) - compute_seconds
        notes = [f"{len(groups)} bucket(s); reduce-scatter and all-gather run one after another"]
        if strategy.tune:
            notes.append("tune=true: predicted for the initial bucket_size, without the messages of tuning")
        return Cost(
            compute=compute_seconds,
            codec=encoding + sum(decoding),
            exposed_communication=exposed,
            hidden_communication=sum(scatter) + sum(gather) - exposed,
            sent=sum_traffic((group_cost.sent for group_cost in group_costs), placement.num_ranks),
            memory=cost_terms.worker_memory(
                workload, compute.max_local_batch_size, shards=shard_bytes, residual=residual_bytes
            ),
            notes=tuple(notes),
        )

    def _bucket_comm_cost(
        self, numel: int, workload: Workload, placement: Placement, compute_model: ComputeModel
    ) -> _BucketCommCost:
        """Estimate the time and traffic of one gradient bucket's reduce-scatter and all-gather."""
        strategy = self.strategy
        if strategy.is_encoded:
            return self._encoded_bucket_cost(numel, workload, placement, compute_model)
        if strategy.exchange == "native":
            return _native_bucket_cost(numel, workload, placement)
        return _ring_bucket_cost(numel, workload, placement, compute_model)

    def _encoded_bucket_cost(
        self, numel: int, workload: Workload, placement: Placement, compute_model: ComputeModel
    ) -> _BucketCommCost:
        from geartrain.simulator.costs.exchange import reduction_cost

        estimate_time = make_time_estimator(placement, compute_model)
        dtype = workload.gradient_dtype or workload.dtype
        cost = reduction_cost(self.strategy, ((numel,),), dtype, placement, estimate_time, is_weighted=True)
        return _BucketCommCost(
            reduce_scatter_seconds=cost.scale_comm_time,
            all_gather_seconds=cost.encode_time + cost.comm_time,  # The parts are combined in the background.
            sent=cost.sent,
            shard_bytes=cost.buffer_bytes,
            encode_seconds=cost.scale_time or 0.0,
            decode_seconds=cost.decode_time,
            residual_bytes=cost.residual_bytes,
        )


@describes(DeAR)
class DeARSearchSpace(SearchSpace):
    """What the searches try for `dear`."""

    options = {
        "bucket_size": (5 * 2**20, 25 * 2**20, 50 * 2**20, 100 * 2**20),
        "exchange": ("native", "ring"),
    }


@describes(DeAR)
class DeARClaims(Claims):
    """The results that `dear` must reproduce."""

    strategy: DeAR

    def equivalences(self) -> tuple[Equivalence, ...]:
        if self.strategy.is_encoded:
            return ()
        return (
            Equivalence(DeAR(), "equals", DDP()),
            Equivalence(DeAR(bucket_size=None), "equals", DDP()),
            Equivalence(DeAR(modules_per_bucket=1), "equals", DDP()),
            Equivalence(DeAR(modules_per_bucket=1, exchange="ring"), "equals", DDP(exchange="ring")),
            Equivalence(DeAR(bucket_size=None, exchange="ring"), "equals", DDP(exchange="ring")),
        )


@dataclass(frozen=True)
class _BucketCommCost:
    """Cost of one gradient bucket: reduce-scatter and all-gather seconds, per-rank traffic, and shard size."""

    reduce_scatter_seconds: float
    all_gather_seconds: float
    sent: tuple[Traffic, ...]
    shard_bytes: int
    encode_seconds: float = 0.0
    decode_seconds: float = 0.0
    residual_bytes: int = 0


def _native_bucket_cost(numel: int, workload: Workload, placement: Placement) -> _BucketCommCost:
    shard_numel = math.ceil(numel / placement.num_workers)
    padded_numel = shard_numel * placement.num_workers
    scatter, scatter_traffic = cost_terms.backend_collective_cost(placement, "reduce_scatter", padded_numel, workload)
    gather, gather_traffic = cost_terms.backend_collective_cost(placement, "all_gather", padded_numel, workload)
    sent = sum_traffic_by_rank([scatter_traffic, gather_traffic])
    return _BucketCommCost(scatter, gather, sent, shard_bytes=shard_numel * workload.element_size)


def _ring_bucket_cost(
    numel: int, workload: Workload, placement: Placement, compute_model: ComputeModel
) -> _BucketCommCost:
    scatter, _ = cost_terms.p2p_collective_cost(placement, "reduce_scatter", "ring", numel, workload, compute_model)
    gather, _ = cost_terms.p2p_collective_cost(placement, "all_gather", "ring", numel, workload, compute_model)
    # The two halves are shifted as in an all-reduce, which decides who sends the larger chunks.
    _, sent = cost_terms.p2p_collective_cost(placement, "all_reduce", "ring", numel, workload, compute_model)
    return _BucketCommCost(scatter, gather, sent, shard_bytes=0)
