"""Chooses where to split a model into pipeline stages, and each stage's workers and update rate (gear training).

Candidates are ranked by a quick estimate, and the best of them are timed with `MultiratePipelineCost`. Of those within
5 % of the fastest, the one with the highest speed ratio wins, because its last gear gets more updates in almost the
same time.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from itertools import combinations, pairwise

from geartrain.papers.gear_training.cost import (
    MultiratePipelineCost,
    estimate_stage_memory,
)
from geartrain.papers.gear_training.schedule import MultiratePipelineSchedule
from geartrain.papers.shared.uneven_pipeline.cost import Ranks, WorkloadStageCostModel
from geartrain.simulator.costs.terms import ComputeModel, Placement, Workload
from geartrain.simulator.workload.pipeline_chunks import chunks_by_parameter

SPEED_RATIOS = (2, 4, 8)
"""The default speeds of the last gear. A ratio of 1 would be ordinary training."""

_MIN_SHARD_SIZE = 2  # batch norm cannot train on one sample
_STEP_TIME_TOLERANCE = 1.05
_MAX_MODEL_SPLITS = 40
_MAX_WORKER_SPLITS = 15
_NUM_FINALISTS = 6  # per speed ratio


@dataclass(frozen=True)
class MultiratePipelinePlan:
    """The model blocks, ranks and update rate of each stage of a pipeline whose stages step at different rates."""

    chunks: tuple[range, ...]
    schedule: MultiratePipelineSchedule


def blocks_of_trainable_parameters(workload: Workload) -> set[tuple[int, ...]]:
    """Return the indices of the blocks that use each trainable parameter. Tied weights have several."""
    single_blocks = [range(index, index + 1) for index in range(len(workload.blocks))]
    return set(chunks_by_parameter(workload, single_blocks).values())


def find_idle_gear(chunks: Sequence[range], speeds: Sequence[int], users: set[tuple[int, ...]]) -> int | None:
    """Return the first gear that has a speed but nothing to update, or None.

    A speed of 0 asks for a frozen gear, and also freezes the weights that are tied to it.

    Args:
        users: The result of `blocks_of_trainable_parameters`.
    """
    frozen = {block for blocks, speed in zip(chunks, speeds, strict=True) if speed == 0 for block in blocks}
    trained = {block for blocks in users if frozen.isdisjoint(blocks) for block in blocks}
    for gear, (blocks, speed) in enumerate(zip(chunks, speeds, strict=True)):
        if speed > 0 and trained.isdisjoint(blocks):
            return gear
    return None


def list_model_splits(workload: Workload, speeds: Sequence[int]) -> list[tuple[range, ...]]:
    """Return candidate splits of a model's blocks, in which each gear with a speed has trainable parameters.

    A split is at places where a single tensor passes to the next block.
    """
    num_blocks = len(workload.blocks)
    users = blocks_of_trainable_parameters(workload)
    trainable = {block for blocks in users for block in blocks}
    cuts = [index + 1 for index, block in enumerate(workload.blocks[:-1]) if block.has_single_output]
    earliest = _earliest_split(num_blocks, cuts, speeds, trainable)
    if earliest is None:
        return []
    # Only some cuts are tried, so none may be spent on a frozen backbone or a frozen head.
    cuts = [cut for cut in cuts if cut >= earliest[0].stop and (speeds[-1] == 0 or cut <= max(trainable))]
    splits = _list_contiguous_splits(num_blocks, cuts, len(speeds), _MAX_MODEL_SPLITS)
    valid = [chunks for chunks in splits if find_idle_gear(chunks, speeds, users) is None]
    if not valid and find_idle_gear(earliest, speeds, users) is None:
        return [earliest]
    return valid


def _earliest_split(
    num_blocks: int, cuts: Sequence[int], speeds: Sequence[int], trainable: set[int]
) -> tuple[range, ...] | None:
    """Return the valid split in which each gear ends as soon as it can, or None if no split is valid."""
    chunks = []
    start = 0
    for gear, speed in enumerate(speeds):
        stops = [num_blocks] if gear == len(speeds) - 1 else [cut for cut in cuts if cut > start]
        valid = [stop for stop in stops if speed == 0 or not trainable.isdisjoint(range(start, stop))]
        if not valid:
            return None
        chunks.append(range(start, valid[0]))
        start = valid[0]
    return tuple(chunks)


def list_rank_assignments(num_workers: int, num_gears: int) -> list[tuple[Ranks, ...]]:
    """Return candidate assignments of consecutive ranks to pipeline stages, with at least one rank each."""
    partitions = _list_contiguous_splits(num_workers, range(1, num_workers), num_gears, _MAX_WORKER_SPLITS)
    assignments = []
    for partition in partitions:
        assignments.append(tuple(tuple(ranks) for ranks in partition))
    return assignments


def speeds_with_ratio(num_gears: int, ratio: int) -> tuple[int, ...]:
    """Return the speeds at which the last gear steps `ratio` times for each step of the others."""
    return (1,) * (num_gears - 1) + (ratio,)


def list_schedules_with_unequal_speeds(
    schedules: Sequence[MultiratePipelineSchedule], batch: int
) -> list[MultiratePipelineSchedule]:
    """Return each schedule with each speed ratio that leaves every worker two samples of a micro-batch.

    If the batch is too small for that, return them with the lowest ratio.
    """
    num_gears = len(schedules[0].ranks)
    candidates = []
    for schedule in schedules:
        max_replicas = max(len(replicas) for replicas in schedule.ranks)
        for ratio in SPEED_RATIOS:
            if ratio * max_replicas * _MIN_SHARD_SIZE <= batch:
                candidates.append(replace(schedule, speeds=speeds_with_ratio(num_gears, ratio)))
    if candidates:
        return candidates
    return [replace(schedule, speeds=speeds_with_ratio(num_gears, SPEED_RATIOS[0])) for schedule in schedules]


def _list_contiguous_splits(length: int, cuts: Sequence[int], num_parts: int, limit: int) -> list[tuple[range, ...]]:
    """Return up to `limit` ways to split `range(length)` into consecutive parts at some of `cuts`.

    If there are more, only evenly spaced cuts are used. They include the last, which gives a small final part.
    """
    cuts_per_split = num_parts - 1
    num_candidates = cuts_per_split
    while num_candidates < len(cuts) and math.comb(num_candidates + 1, cuts_per_split) <= limit:
        num_candidates += 1
    candidates = [cuts[(index + 1) * len(cuts) // num_candidates - 1] for index in range(num_candidates)]

    splits = []
    for chosen in combinations(candidates, cuts_per_split):
        bounds = (0, *chosen, length)
        splits.append(tuple(range(start, stop) for start, stop in pairwise(bounds)))
    return splits


def choose_pipeline_plan(
    plans: Sequence[MultiratePipelinePlan],
    workload: Workload,
    placement: Placement,
    batch: int,
    compute_model: ComputeModel,
) -> MultiratePipelinePlan:
    """Among the fastest pipelines that fit in memory, return the one with the highest ratio of update rates.

    If none fits, return the one that comes closest.
    """
    if len(plans) == 1:
        return plans[0]
    costs = {}  # by the number of micro-batches
    for count in sorted({plan.schedule.num_microbatches for plan in plans}):
        costs[count] = WorkloadStageCostModel(workload, placement, batch, min(count, batch), compute_model)

    excess = [_bytes_over_memory_limit(costs[plan.schedule.num_microbatches], plan) for plan in plans]
    min_excess = min(excess)
    feasible = [plan for plan, nbytes in zip(plans, excess, strict=True) if nbytes == min_excess]
    step_times: dict[MultiratePipelinePlan, float] = {}
    for count, stage_costs in costs.items():
        candidates = [plan for plan in feasible if plan.schedule.num_microbatches == count]
        step_times.update(_predict_step_times_of_top_plans(stage_costs, candidates))

    limit = _STEP_TIME_TOLERANCE * min(step_times.values())
    fastest = [plan for plan, seconds in step_times.items() if seconds <= limit]
    return min(fastest, key=lambda plan: (-plan.schedule.num_microbatches, step_times[plan]))


def _bytes_over_memory_limit(costs: WorkloadStageCostModel, plan: MultiratePipelinePlan) -> float:
    """Return the largest number of bytes by which a worker exceeds its device's memory, or 0 if all fit."""
    excess = []
    for ranks in plan.schedule.ranks:
        memory = estimate_stage_memory(costs, plan.chunks, plan.schedule, ranks)
        excess.append(costs.excess_memory(memory, ranks))
    return max(excess)


def _predict_step_times_of_top_plans(
    costs: WorkloadStageCostModel, plans: Iterable[MultiratePipelinePlan]
) -> dict[MultiratePipelinePlan, float]:
    """Return the predicted step times, in seconds, of the few pipeline splits that a quick estimate ranks best."""
    finalists = sorted(plans, key=lambda plan: _estimate_step_time(costs, plan))[:_NUM_FINALISTS]
    return {plan: MultiratePipelineCost(costs, plan.chunks, plan.schedule).step_cost().step_time for plan in finalists}


def _estimate_step_time(costs: WorkloadStageCostModel, plan: MultiratePipelinePlan) -> float:
    """Estimate a step's seconds from the busiest stage or link, plus the time to fill and drain the pipeline."""
    count = costs.num_microbatches
    schedule = plan.schedule
    fill_and_drain = 0.0  # one micro-batch's way to the current gear and back
    longest = 0.0
    final_update = 0.0
    for gear, (blocks, ranks) in enumerate(zip(plan.chunks, schedule.ranks, strict=True)):
        transfer = 0.0
        if gear > 0 and schedule.ranks[gear - 1] != ranks:
            senders = schedule.ranks[gear - 1]
            num_samples = max(costs.max_samples_per_replica(senders), costs.max_samples_per_replica(ranks))
            nbytes = costs.boundary_activation_bytes(blocks.start) * num_samples
            transfer = nbytes / costs.placement.bandwidth(senders[0], ranks[0])
            fill_and_drain += 2 * transfer
        passes = sum(costs.forward_backward_times(blocks, ranks))
        update = 0.0
        if schedule.speeds[gear] > 0:
            update = _estimate_update_time(costs, blocks, ranks)
        # The other micro-batches follow at the pace of the gear or of its incoming link, whichever is slower.
        busy = (count - 1) * passes + (schedule.speeds[gear] - 1) * update
        repeats = max(busy, (count - 1) * transfer)
        fill_and_drain += passes
        longest = max(longest, fill_and_drain + repeats)
        final_update = max(final_update, update)
    return longest + final_update


def _estimate_update_time(costs: WorkloadStageCostModel, blocks: range, ranks: Ranks) -> float:
    """Estimate the seconds of an optimizer step and of a ring all-reduce over `ranks`."""
    parameters = costs.count_parameters(blocks)
    placement = costs.placement
    seconds = costs.optimizer_step_time(parameters, ranks)
    if len(ranks) > 1:
        nbytes = parameters.numel * costs.workload.element_size / len(ranks)
        hop = placement.route(ranks[0], ranks[-1]).latency + nbytes / placement.bandwidth(ranks[0], ranks[-1])
        seconds += 2 * (len(ranks) - 1) * hop
    return seconds
