"""SPP: plans a pipeline with replicated stages, a bandwidth-aware device order and list scheduling.

    order = RDO(devices)                                        recursive minimum cuts   device_order.py
    for N = 1 .. min(devices, blocks):                          unless `pp` is given
        plan_N = PRM(N, order)     least M C + A                dynamic programming      partitioner.py
        for M = 1, 2, 4, ...:                                   unless `num_microbatches` is given
            T  = PE(plan_N, M)     furthest action first        event loop               list_scheduling.py
    plan, M = those of least T + update

    step of M micro-batches, F and B in PE's order:             one interpreter          executor.py
        F(n, m)  stage n runs micro-batch m forward on the output of stage n - 1
        B(n, m)  gradients go back, those of parameters add up: g_n <- g_n + weight * d(loss)/dw_n
        during its last B:  g_n <- sum of g_n over the stage's replicas, bucket by bucket
        w_n <- w_n - lr * g_n                                   the task's optimizer

The modules are in `geartrain.papers.shared.uneven_pipeline`. The gradient is that of the mean loss over the full
batch, as in a single process, up to summation order.

Differs from the paper: only its abstract was read; the algorithms are recalled and completed by our own choices. The
model is split as in `pipeline`. A replica's time is estimated for its own samples (the largest share counts), links are
full duplex, and the messages of replicas share links. GPipe and 1F1B schedules run from the same tables.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cache, partial
from itertools import permutations
from typing import Literal

from geartrain.common.errors import StrategyError
from geartrain.compare.conformance.claims import Equivalence
from geartrain.core.options.fields import Count
from geartrain.core.strategy import Paper, Roles
from geartrain.core.strategy_api import Context, Task, Worker
from geartrain.papers.shared.uneven_pipeline.cost import WorkloadStageCostModel
from geartrain.papers.shared.uneven_pipeline.list_scheduling import (
    MicrobatchTimes,
    build_greedy_list_schedule,
)
from geartrain.papers.shared.uneven_pipeline.stage_plan import (
    PipelineChunkPlacement,
    StageAssignment,
    StagePlan,
    parse_stage_plan,
    split_sample_ranges,
)
from geartrain.papers.shared.uneven_pipeline.strategy import UnevenPipelineClaims, UnevenPipelineStrategy
from geartrain.papers.shared.uneven_pipeline.synchronous_cost import SynchronousPipelineCost
from geartrain.papers.shared.uneven_pipeline.worker import SynchronousStageWorker
from geartrain.papers.spp.device_order import min_cut_order
from geartrain.papers.spp.partitioner import partition_stages
from geartrain.simulator.costs.model import CostModel
from geartrain.simulator.costs.resolution import CostBasedChoice
from geartrain.simulator.costs.terms import DEFAULT_COMPUTE, ComputeModel, Cost, Placement, Workload
from geartrain.simulator.descriptions import describes
from geartrain.simulator.search_space import SearchSpace
from geartrain.simulator.workload.pipeline_chunks import format_split_points, with_sequential_blocks
from geartrain.strategies.data_parallel.ddp import DDP
from geartrain.strategies.data_parallel.single import Single
from geartrain.strategies.model_parallel.layout.pipeline_schedules import (
    PipelineScheduleTable,
    gpipe_schedule,
    one_f_one_b_schedule,
    parse_schedule,
)

SPPSchedule = Literal["list", "gpipe", "1f1b"]
DeviceOrder = Literal["min_cut", "given"]


_MAX_BOUNDARY_SHIFT = 3  # blocks
_SEARCHED_MICROBATCH_COUNTS = (1, 2, 4, 8, 16, 32)
_USUAL_NUM_MICROBATCHES = 4  # for partitioning before their number is known, and for a model that cannot be traced

_CostsByMicrobatchCount = Callable[[int], WorkloadStageCostModel]


@dataclass(frozen=True)
class _TimedPlan:
    """A stage plan and a number of micro-batches, with their predicted step time in seconds."""

    plan: StagePlan
    num_microbatches: int
    step_time: float


@dataclass(frozen=True, kw_only=True)
class SPP(CostBasedChoice, UnevenPipelineStrategy):
    """A pipeline of stages, planned for the model and the cluster.

        order        the devices by recursive minimum cuts, so that adjacent ones have fast links
        partition    the model and the devices into N stages by dynamic programming, for each N
        schedule     each partition with 1, 2, 4, ... micro-batches, and keep the fastest

    Args:
        pp: number of stages; none: the fastest number.
        num_microbatches: number M of micro-batches that the global batch is split into; none: the fastest number.
        schedule: order of the forward and backward passes. "list": the paper's list scheduling; "gpipe": all forward,
            then all backward; "1f1b": one forward, one backward.
        replicate: several workers may share a stage.
        allow_idle: workers may have no stage, if that is faster.
        device_order: "min_cut": by recursive minimum cuts, as in the paper; "given": by rank.
        plan: blocks and workers of each stage, as `blocks@workers`: "2@0/1@1+2"; none: chosen automatically.
        order: with schedule=list, each stage's order of forward (F) and backward (B) passes, as in "F2BFB/FBFB"; none:
            chosen automatically.
        split_points: the modules at which `plan` splits the model, joined by +; filled in automatically.

    Costs, per micro-batch of b samples and stage boundary: the activations of b samples forward, and their gradients
    plus the loss per message back, in one message per pair of replicas with samples in common. Per step, a replicated
    stage all-reduces its gradients and the loss, in 25 MiB buckets that start during its last backward pass.
    Each idle worker receives the loss.

        T = max over stages of (end of the last backward + the rest of the all-reduce + update)
        T = (M + N - 1) (forward + backward of a micro-batch)        with N identical stages

    Use it if gradients are large, activations at some split points are small, and the network is too slow for
    all-reduces or has unequal links. If backward can hide the all-reduces, it chooses one stage, which is `ddp`. It
    accepts the same models as `pipeline`. Batch-norm statistics cover only a replica's share of a micro-batch, unless
    the task sets `sync_batch_norm`.

    Example:
        >>> str(SPP(pp=2, schedule="1f1b"))
        'spp:pp=2,schedule=1f1b'
    """

    name = "spp"
    summary = "pipeline parallel with replicated stages, planned for the cluster"
    paper = Paper(
        title="Efficient Pipeline Planning for Expedited Distributed DNN Training",
        authors="Ziyue Luo, Xiaodong Yi, Guoping Long, Shiqing Fan, Chuan Wu, Jun Yang, Wei Lin",
        year=2022,
        venue="INFOCOM 2022, arXiv 2204.10562",
        section="abstract; the algorithms are from memory, their bound was checked numerically",
    )

    pp: Count | None = None
    num_microbatches: Count | None = None
    schedule: SPPSchedule = "list"
    replicate: bool = True
    allow_idle: bool = True
    device_order: DeviceOrder = "min_cut"
    plan: str | None = None
    order: str | None = None
    split_points: str | None = None

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.order is not None and self.schedule != "list":
            raise StrategyError(f"spp: schedule={self.schedule} defines its own order; leave out order={self.order}")
        if self.order is not None:
            schedule = parse_schedule(self.order, self._requested_num_microbatches or 1)
            self._check_order_matches_stage_count(len(schedule.ops_by_stage))
        if self.plan is not None:
            self._check_stage_plan(parse_stage_plan(self.plan))
        elif self.split_points:
            raise StrategyError("spp: split_points follows from the plan; give plan instead, like plan=2@0/1@1+2")

    def _check_stage_plan(self, plan: StagePlan) -> None:
        stages = len(plan.stages)
        if self.pp not in (None, stages):
            raise StrategyError(f"spp: plan={plan} has {stages} stage(s), which does not match pp={self.pp}")
        if not self.replicate and any(len(stage.ranks) > 1 for stage in plan.stages):
            raise StrategyError(f"spp: plan={plan} has replicated stages, but replicate=false")

    def _check_order_matches_stage_count(self, ordered: int) -> None:
        planned = self.pp
        if self.plan is not None:
            planned = len(parse_stage_plan(self.plan).stages)
        if planned not in (None, ordered):
            raise StrategyError(
                f"spp: order={self.order} covers {ordered} stage(s), but there are {planned}; give one order per stage"
            )

    def roles(self, num_workers: int) -> Roles:
        if self.pp is not None and self.pp > num_workers:
            raise StrategyError(f"{self.pp} stages need at least one worker each, got {num_workers}; use fewer stages")
        return Roles()

    def choose_options(
        self,
        workload: Workload | None,
        placement: Placement,
        batch: int,
        compute_model: ComputeModel = DEFAULT_COMPUTE,
        task: Task | None = None,
    ) -> SPP:
        if workload is None:
            return self
        costs_for = cache(partial(self.stage_costs, workload, placement, batch, compute_model))
        costs = costs_for(self._requested_num_microbatches or 1)
        if self.plan:
            plan = parse_stage_plan(self.plan)
            _check_plan_matches_model_and_cluster(plan, costs.num_blocks, placement.num_workers)
            best = self._search_microbatches(costs_for, plan)
        else:
            best = self._search_stage_plan(costs_for)
        plan = best.plan
        costs = costs_for(best.num_microbatches)
        split_points = format_split_points(costs.workload, plan.chunks) or None
        if self.split_points not in (None, split_points):
            raise StrategyError(
                f"spp: plan={plan} splits at {split_points}; leave out split_points={self.split_points}"
            )
        resolved = replace(self, num_microbatches=best.num_microbatches, plan=str(plan), split_points=split_points)
        if self.schedule != "list":
            return resolved
        # The list schedule depends on predicted times. It is stored as an option, so that workers need no cost model.
        times = SynchronousPipelineCost(costs, plan).times
        table = self._build_pipeline_schedule(len(plan.stages), best.num_microbatches, times)
        return replace(resolved, order=table.run_length_notation)

    def stage_costs(
        self, workload: Workload, placement: Placement, batch: int, compute_model: ComputeModel, num_microbatches: int
    ) -> WorkloadStageCostModel:
        """Return the costs of the possible stages of `workload`."""
        self._check_splittable(workload, 2)
        if batch < num_microbatches:
            raise StrategyError(
                f"a batch of {batch} cannot be split into {num_microbatches} micro-batches; "
                "use fewer micro-batches or a larger batch"
            )
        sequential = with_sequential_blocks(workload)
        return WorkloadStageCostModel(sequential, placement, batch, num_microbatches, compute_model)

    def _search_microbatches(self, costs_for: _CostsByMicrobatchCount, plan: StagePlan) -> _TimedPlan:
        """Double the number of micro-batches while that shortens the step of `plan`, unless their number is given."""
        requested = self._requested_num_microbatches
        if requested:
            counts = [requested]
        else:
            counts = list(_SEARCHED_MICROBATCH_COUNTS)
        first, *larger = counts
        costs = costs_for(first)
        max_replicas = max(len(stage.ranks) for stage in plan.stages)
        if max_replicas * first > costs.batch:
            raise StrategyError(
                f"spp: plan={plan} splits a micro-batch among {max_replicas} workers, but the smallest of the "
                f"{first} micro-batches in a batch of {costs.batch} has {costs.batch // first} sample(s); "
                "use fewer micro-batches or workers"
            )
        best = _TimedPlan(plan, first, self.plan_cost(costs, plan).step_time)
        for count in larger:
            if max_replicas * count > costs.batch:
                break
            step_time = self.plan_cost(costs_for(count), plan).step_time
            if step_time >= best.step_time:
                break
            best = _TimedPlan(plan, count, step_time)
        return best

    def _search_stage_plan(self, costs_for: _CostsByMicrobatchCount) -> _TimedPlan:
        """Partition the model for each number of stages, and return the plan with the shortest step."""
        # The partitioner is slow, and its result depends little on the number of micro-batches, so it tries one number.
        costs = costs_for(self._requested_num_microbatches or 1)
        if not self._requested_num_microbatches and costs.batch >= _USUAL_NUM_MICROBATCHES * costs.num_devices:
            costs = costs_for(_USUAL_NUM_MICROBATCHES)
        order: Sequence[int] = range(costs.num_devices)
        if self.device_order == "min_cut":
            order = min_cut_order(_bandwidth_matrix(costs.placement))

        candidates: list[_TimedPlan] = []
        last_failure = "The model has too few blocks."
        stage_counts = self._candidate_stage_counts(costs)
        for num_stages in stage_counts:
            try:
                plan, _ = partition_stages(
                    costs,
                    order,
                    num_stages,
                    costs.num_microbatches,
                    replicate=self.replicate,
                    allow_idle=self.allow_idle,
                )
                candidates.append(self._search_microbatches(costs_for, plan))
            except StrategyError as error:  # another number of stages may still work
                last_failure = str(error)
        if not candidates:
            raise StrategyError(f"spp finds no plan. {last_failure}")

        # The partitioner counts the whole all-reduce, so it may overlook that backward hides most of it.
        all_workers = tuple(range(costs.num_devices))
        data_parallel = StagePlan((StageAssignment(num_blocks=costs.num_blocks, ranks=all_workers),))
        if 1 in stage_counts and self.replicate and _fits_in_memory(data_parallel, costs):
            candidates.append(self._search_microbatches(costs_for, data_parallel))

        pipelines = [candidate for candidate in candidates if len(candidate.plan.stages) > 1]
        if pipelines:
            fastest = min(pipelines, key=lambda candidate: candidate.step_time)
            # The best boundaries and the best number of micro-batches depend on each other.
            while True:
                moved = self._refine_split_points(costs_for(fastest.num_microbatches), fastest)
                fastest = self._search_microbatches(costs_for, moved.plan)
                candidates.append(moved)
                if fastest.step_time >= moved.step_time:
                    break
        return min(candidates, key=lambda candidate: candidate.step_time)

    def _candidate_stage_counts(self, costs: WorkloadStageCostModel) -> Sequence[int]:
        if self._requested_num_stages:
            return [self._requested_num_stages]
        return range(1, min(costs.num_devices, costs.num_blocks) + 1)

    def _refine_split_points(self, costs: WorkloadStageCostModel, best: _TimedPlan) -> _TimedPlan:
        """Move each stage boundary to the nearby block with the shortest step.

        The partitioner's objective omits the time to fill and drain the pipeline, which matters with few micro-batches.
        """
        for boundary in range(1, len(best.plan.stages)):
            for plan in _plans_with_shifted_split_point(best.plan, boundary):
                if not _fits_in_memory(plan, costs):
                    continue
                step_time = self.plan_cost(costs, plan).step_time
                if step_time < best.step_time:
                    best = _TimedPlan(plan, best.num_microbatches, step_time)
        return best

    def plan_cost(self, costs: WorkloadStageCostModel, plan: StagePlan) -> Cost:
        """Return the cost of a step with this plan of stages."""
        model = SynchronousPipelineCost(costs, plan)
        return model.step_cost(self._build_pipeline_schedule(len(plan.stages), costs.num_microbatches, model.times))

    def _build_pipeline_schedule(
        self, stages: int, num_microbatches: int, times: MicrobatchTimes | None = None
    ) -> PipelineScheduleTable:
        """Return each stage's order of forward and backward passes. Without `times`, list scheduling becomes 1F1B."""
        match self.schedule:
            case "gpipe":
                return gpipe_schedule(stages, num_microbatches)
            case "1f1b":
                return one_f_one_b_schedule(stages, num_microbatches)
        if self.order is not None:
            return parse_schedule(self.order, num_microbatches)
        if times is None:
            return one_f_one_b_schedule(stages, num_microbatches)
        return build_greedy_list_schedule(times, num_microbatches).schedule_table

    def chunk_layout(self, num_workers: int) -> PipelineChunkPlacement:
        if self.plan is None:  # the model cannot be traced, so there are no costs to plan with
            num_stages = self._requested_num_stages or min(2, num_workers)
            num_used_workers = num_workers if self.replicate else num_stages
            ranks_by_stage = tuple(tuple(ranks) for ranks in split_sample_ranges(num_used_workers, num_stages))
            return PipelineChunkPlacement((), ranks_by_stage)
        layout = parse_stage_plan(self.plan).chunk_layout(self.split_points)
        if len(layout.split_points) + 1 != len(layout.ranks):
            raise StrategyError(
                f"spp: plan={self.plan} counts the blocks of a traced model, but this one was not traced.\n"
                "  also give split_points, or leave out the plan"
            )
        return layout

    @property
    def _requested_num_stages(self) -> int | None:
        if self.order is not None:
            return len(self.order.split("/"))
        return self.pp

    @property
    def _requested_num_microbatches(self) -> int | None:
        if self.num_microbatches is None and self.order is not None:
            first_stage, *_ = self.order.split("/")
            return sum(int(count or 1) for count in re.findall(r"F(\d*)", first_stage))
        return self.num_microbatches

    def bind(self, ctx: Context, task: Task) -> Worker:
        self.roles(ctx.num_workers)  # raises if there are too few workers
        layout = self.chunk_layout(ctx.num_workers)
        num_stages = len(layout.ranks)
        table = self._build_pipeline_schedule(num_stages, self._requested_num_microbatches or _USUAL_NUM_MICROBATCHES)
        return SynchronousStageWorker(ctx, task, layout, table)


@describes(SPP)
class SPPCostModel(CostModel):
    """The cost of a step of `spp`."""

    strategy: SPP

    def planning_seconds(self, workload: Workload, num_workers: int) -> float:
        # Fitted to VGG-16 and BERT on 4 to 16 workers. Each stage after the second adds a level to the dynamic program.
        blocks = len(with_sequential_blocks(workload).blocks)
        stages = self.strategy.pp or min(num_workers, blocks)
        two_stages = 0.01 * blocks + 6e-5 * blocks * num_workers**2
        return two_stages + 8e-7 * max(0, stages - 2) * blocks**2 * num_workers**3

    def step_cost(
        self, workload: Workload, placement: Placement, batch: int, compute_model: ComputeModel = DEFAULT_COMPUTE
    ) -> Cost:
        resolved = self.strategy.choose_options(workload, placement, batch, compute_model)
        assert resolved.plan is not None and resolved.num_microbatches is not None, "it was planned"
        costs = self.strategy.stage_costs(workload, placement, batch, compute_model, resolved.num_microbatches)
        note = f"plan {resolved.plan} (blocks@workers of each stage), {resolved.num_microbatches} micro-batch(es)"
        return replace(resolved.plan_cost(costs, parse_stage_plan(resolved.plan)), notes=(note,))


@describes(SPP)
class SPPSearchSpace(SearchSpace):
    """What the searches try for `spp`."""

    options = {
        "pp": (2, 4, 8),
        "schedule": ("list", "1f1b", "gpipe"),
    }


@describes(SPP)
class SPPClaims(UnevenPipelineClaims):
    """The results that `spp` must reproduce."""

    def equivalences(self) -> tuple[Equivalence, ...]:
        single_stage = SPP(pp=1, num_microbatches=1, allow_idle=False)
        return (
            Equivalence(single_stage, "equals", DDP(bucket_size=None, overlap=False)),
            Equivalence(single_stage, "equals", Single(), num_workers=1),
            Equivalence(
                SPP(num_microbatches=4), "close", Single(), num_workers=1, needs_linear_optimizer=True, tolerance=1e-5
            ),
            Equivalence(SPP(pp=2), "close", DDP(), num_workers=2, needs_linear_optimizer=True, tolerance=1e-5),
        )


def _plans_with_shifted_split_point(plan: StagePlan, boundary: int) -> Iterator[StagePlan]:
    """Yield the plans in which the stage with index `boundary` starts a few blocks earlier or later."""
    before, after = plan.stages[boundary - 1 : boundary + 1]
    for shift in range(-_MAX_BOUNDARY_SHIFT, _MAX_BOUNDARY_SHIFT + 1):
        blocks_before = before.num_blocks + shift
        blocks_after = after.num_blocks - shift
        if shift != 0 and blocks_before > 0 and blocks_after > 0:
            stages = list(plan.stages)
            stages[boundary - 1] = replace(before, num_blocks=blocks_before)
            stages[boundary] = replace(after, num_blocks=blocks_after)
            yield StagePlan(tuple(stages))


def _fits_in_memory(plan: StagePlan, costs: WorkloadStageCostModel) -> bool:
    return all(costs.stage_fits(blocks, plan.ranks_of_chunk(chunk)) for chunk, blocks in enumerate(plan.chunks))


def _check_plan_matches_model_and_cluster(plan: StagePlan, num_blocks: int, num_workers: int) -> None:
    highest_rank = max(max(stage.ranks) for stage in plan.stages)
    if plan.num_blocks != num_blocks or highest_rank >= num_workers:
        raise StrategyError(
            f"spp: plan={plan} is for a model of {plan.num_blocks} block(s), but this one has {num_blocks}, "
            f"with {num_workers} worker(s).\n"
            "  leave out plan to have one computed"
        )


def _bandwidth_matrix(placement: Placement) -> list[list[float]]:
    """Return the bandwidth between each pair of workers in bytes per second, in the slower direction."""
    num_workers = placement.num_workers
    matrix = [[0.0] * num_workers for _ in range(num_workers)]
    for a, b in permutations(range(num_workers), 2):
        matrix[a][b] = min(placement.bandwidth(a, b), placement.bandwidth(b, a))
    return matrix
