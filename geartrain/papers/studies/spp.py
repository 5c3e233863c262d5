"""Reproduce examples from the paper on the SPP pipeline planner.

The functions give the time of a pipeline iteration under list scheduling, its ratio to the paper's upper bound, and the
speedup from SPP's ordering of devices. The bound is (M + 4N - 4) C + max A, for M micro-batches, N stages, a time C per
micro-batch on the slowest stage or channel, and per-stage all-reduce times A.
"""

from __future__ import annotations

from collections.abc import Sequence

from geartrain.distributed.parallel.uneven_pipeline.device_order import min_cut_order
from geartrain.distributed.parallel.uneven_pipeline.list_scheduling import (
    MicrobatchTimes,
    StageTransferTimes,
    build_greedy_list_schedule,
)
from geartrain.distributed.parallel.uneven_pipeline.partitioner import HomogeneousStageCostModel, partition_stages


def iteration_time(
    *, forward: Sequence[float], backward: Sequence[float], channel: float, num_microbatches: int
) -> float:
    """Return the seconds of one pipeline iteration under list scheduling.

    Args:
        forward, backward: Seconds per micro-batch of each stage.
        channel: Seconds per micro-batch and direction on each half-duplex channel.
        num_microbatches: Micro-batches per iteration.
    """
    return build_greedy_list_schedule(_microbatch_times(forward, backward, channel), num_microbatches).total


def iteration_time_to_bound_ratio(
    *, forward: Sequence[float], backward: Sequence[float], channel: float, num_microbatches: int
) -> float:
    """Return a pipeline's iteration time divided by the worst-case bound from the SPP paper; at most 1.

    The arguments are those of `iteration_time`.
    """
    times = _microbatch_times(forward, backward, channel)
    return build_greedy_list_schedule(times, num_microbatches).total / times.makespan_bound(num_microbatches)


def _microbatch_times(forward: Sequence[float], backward: Sequence[float], channel: float) -> MicrobatchTimes:
    channels = (StageTransferTimes(channel, channel),) * (len(forward) - 1)
    sums = (0.0,) * len(forward)
    return MicrobatchTimes(forward=tuple(forward), backward=tuple(backward), channels=channels, all_reduce_times=sums)


def device_order_speedup(
    *,
    work: float,
    output_bytes: Sequence[float],
    placement: str,
    fast: float,
    slow: float,
    stages: int,
    num_microbatches: int,
) -> float:
    """Return the speedup from assigning pipeline stages to devices in the SPP planner's order instead of by index.

    Args:
        work: Forward seconds per block and micro-batch; backward takes twice as long.
        output_bytes: Output activation bytes of each block per micro-batch; gradients are the same size.
        placement: One letter per device. Devices with the same letter have fast links.
        fast, slow: Bytes per second within and between such groups.
        stages: Number of pipeline stages, without replication.
        num_microbatches: Micro-batches per iteration.
    """
    bandwidths = [[0.0 if a == b else fast if placement[a] == placement[b] else slow for b in range(len(placement))]
             for a in range(len(placement))]  # fmt: skip
    num_blocks = len(output_bytes)
    costs = HomogeneousStageCostModel(
        [work] * num_blocks, [2 * work] * num_blocks, output_bytes, output_bytes, [0.0] * num_blocks, bandwidths
    )
    naive_time = _best_partition_time(costs, range(len(placement)), stages, num_microbatches)
    return naive_time / _best_partition_time(costs, min_cut_order(bandwidths), stages, num_microbatches)


def _best_partition_time(
    costs: HomogeneousStageCostModel, order: Sequence[int], stages: int, micro_batches: int
) -> float:
    """Split the model into pipeline stages by dynamic programming, and return the seconds per iteration."""
    plan, _ = partition_stages(costs, order, stages, micro_batches, replicate=False)
    chunks = plan.chunks
    work = [costs.compute_times(span, plan.ranks_of_chunk(chunk)) for chunk, span in enumerate(chunks)]
    channels = tuple(
        costs.stage_transfer_times(span.stop, plan.ranks_of_chunk(chunk), plan.ranks_of_chunk(chunk + 1))
        for chunk, span in enumerate(chunks[:-1])
    )
    forward, backward = zip(*work, strict=True)
    times = MicrobatchTimes(forward=forward, backward=backward, channels=channels, all_reduce_times=(0.0,) * stages)
    return build_greedy_list_schedule(times, micro_batches).total
