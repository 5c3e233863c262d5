"""Measure how ranks on one node contend for cores and memory, during compute and collectives.

    slowdown          = time of a compute round on all ranks at once / time of a round on one rank alone
    all-reduce        = time of a round followed by an all-reduce, on the slowest rank - concurrent round time
    overlap slowdown  = (time of all-reduces overlapped with compute - rounds completed * concurrent round time)
                        / time that as many all-reduces add to a round

A round takes a few milliseconds, so an all-reduce runs as it does in a training step: ranks arrive at different times,
caches are cold, and a core may be asleep or running another rank. Back-to-back all-reduces are several times faster.
Rounds without collectives use means rather than medians: with more ranks than cores, most operations run undisturbed
and a few wait for a core.

Results are medians over several repetitions, each started when the node is quiet (`calibration.cpu_load`).
"""

from __future__ import annotations

import statistics
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

import torch
import torch.distributed as dist

from geartrain.common.errors import ConfigurationError
from geartrain.core.context import Context
from geartrain.simulator.calibration.collective_benchmark import (
    CollectiveKindAndBytes,
    CollectiveTimings,
    broadcast_repeat_count,
    prepare_collective,
)
from geartrain.simulator.calibration.cpu_load import IdleNodeWaiter
from geartrain.simulator.calibration.measurement_budget import KiB, MeasurementBudget, MiB
from geartrain.simulator.cluster.measurements import CollectiveTime, CollectiveTimeCurve, NodeContention
from geartrain.simulator.network.collective_fit import fit_collective_time_curve

_NUM_REPETITIONS = 5  # chosen, as are the following
_TIMEOUT_BUDGET_MULTIPLE = 100  # multiple of the time budget of one measurement
# per compute round
_MATMUL_ROWS = 256
_NUM_MATMULS = 10
_ADD_TENSOR_BYTES = 256 * KiB
_TENSOR_ADDS_PER_ROUND = 60
_OVERLAPPED_ALL_REDUCE: CollectiveKindAndBytes = ("all_reduce", 16 * MiB)
_MIN_SECONDS = 1e-6  # seconds
_MIN_BYTES = KiB
_MAX_BYTES = 64 * MiB


@dataclass(frozen=True)
class ContentionTimings:
    """One rank's timings, in seconds, from a benchmark of how ranks on one node slow each other down.

    Attributes:
        compute_bound_times: Mean time of an in-cache compute round, as (this rank alone, all ranks at once).
        times_with_all_reduce: Times of compute rounds followed by an all-reduce.
        overlapped_all_reduce_timing: Mean time of an all-reduce overlapped with compute rounds, and the rounds
            completed meanwhile.
    """

    compute_bound_times: tuple[float, float]
    times_with_all_reduce: CollectiveTimings
    overlapped_all_reduce_timing: tuple[float, float]


@dataclass(frozen=True)
class ContentionBenchmark:
    """Callable for each rank that measures contention between the ranks of one node.

    Args:
        measurement_budget: Measurement budget.
    """

    measurement_budget: MeasurementBudget

    def __call__(self, ctx: Context) -> list[ContentionTimings]:
        compute_round = _make_compute_bound_load()
        idle_waiter = IdleNodeWaiter(ctx, _TIMEOUT_BUDGET_MULTIPLE * self.measurement_budget.target_seconds)
        collectives = {
            spec: prepare_collective(ctx, *spec)
            for spec in [
                *_all_reduce_sizes_to_benchmark(self.measurement_budget, ctx.num_workers),
                _OVERLAPPED_ALL_REDUCE,
            ]
        }
        repetitions = []
        for _ in range(_NUM_REPETITIONS):
            round_times = self._time_solo_and_concurrent(ctx, compute_round, idle_waiter)
            after = {
                spec: self._time_compute_then_collective(ctx, compute_round, collective, idle_waiter)
                for spec, collective in collectives.items()
            }
            repetitions.append(
                ContentionTimings(
                    round_times,
                    after,
                    self._time_overlapped_all_reduce(
                        ctx, compute_round, len(after[_OVERLAPPED_ALL_REDUCE]), idle_waiter
                    ),
                )
            )
        return repetitions

    def _time_solo_and_concurrent(
        self, ctx: Context, run_round: Callable[[], object], idle_waiter: IdleNodeWaiter
    ) -> tuple[float, float]:
        """Return the mean seconds per call of `run_round`: with the other ranks idle, and with all running it."""
        alone = 0.0
        for active_rank in range(ctx.num_workers):
            idle_waiter.wait()
            if active_rank == ctx.rank:
                alone = self._mean_time_per_call(ctx, run_round)
        idle_waiter.wait()
        return alone, self._mean_time_per_call(ctx, run_round)

    def _mean_time_per_call(self, ctx: Context, run_round: Callable[[], object]) -> float:
        run_round()
        begin = ctx.clock.now()
        count = 0
        while count < 3 or ctx.clock.now() - begin < self.measurement_budget.target_seconds:
            run_round()
            count += 1
        return (ctx.clock.now() - begin) / count

    def _time_compute_then_collective(
        self,
        ctx: Context,
        run_round: Callable[[], object],
        collective: Callable[[], object],
        idle_waiter: IdleNodeWaiter,
    ) -> list[float]:
        def time_round() -> float:
            begin = ctx.clock.now()
            run_round()
            collective()
            return ctx.clock.now() - begin

        idle_waiter.wait()
        time_round()
        num_repeats = broadcast_repeat_count(
            ctx,
            replace(self.measurement_budget, target_seconds=self.measurement_budget.target_seconds / 2),
            time_round(),
        )
        return [time_round() for _ in range(num_repeats)]

    def _time_overlapped_all_reduce(
        self, ctx: Context, run_round: Callable[[], object], num_repeats: int, idle_waiter: IdleNodeWaiter
    ) -> tuple[float, float]:
        tensor = torch.ones(_OVERLAPPED_ALL_REDUCE[1] // 4)
        idle_waiter.wait()
        begin = ctx.clock.now()
        count = 0
        for _ in range(num_repeats):
            work = dist.all_reduce(tensor, group=ctx.workers, async_op=True)
            while not work.is_completed():
                run_round()
                count += 1
        return (ctx.clock.now() - begin) / num_repeats, count / num_repeats


def _all_reduce_sizes_to_benchmark(budget: MeasurementBudget, num_ranks: int) -> list[CollectiveKindAndBytes]:
    """Return the all-reduces to benchmark: their sizes double and are divisible among the ranks."""
    size = _MIN_BYTES * num_ranks
    specs = list[CollectiveKindAndBytes]()
    while size <= min(_MAX_BYTES, budget.max_message_bytes):
        specs.append(("all_reduce", size))
        size *= 2
    return specs


def _make_compute_bound_load() -> Callable[[], None]:
    """Return a function that runs a few milliseconds of matmuls and in-cache additions."""
    left = torch.ones(_MATMUL_ROWS, _MATMUL_ROWS)
    right = torch.ones(_MATMUL_ROWS, _MATMUL_ROWS)
    row = torch.ones(_ADD_TENSOR_BYTES // 4)

    def run_round() -> None:
        for _ in range(_NUM_MATMULS):
            torch.mm(left, right)
        for _ in range(_TENSOR_ADDS_PER_ROUND):
            torch.add(row, 1.0)

    return run_round


def fit_contention(
    repetitions_by_rank: Sequence[Sequence[ContentionTimings]],
) -> tuple[NodeContention, tuple[CollectiveTimeCurve, ...]]:
    """Return how much the ranks of one node slow each other down, and their all-reduce time as a curve over size.

    The curve is omitted if too few sizes were measured.

    Args:
        repetitions_by_rank: Result of `ContentionBenchmark` on each rank.
    """
    repetitions = list(zip(*repetitions_by_rank, strict=True))
    round_times = [
        statistics.fmean(timings.compute_bound_times[1] for timings in repetition) for repetition in repetitions
    ]
    pairs = list(zip(repetitions, round_times, strict=True))
    added = {
        spec: max(
            _MIN_SECONDS,
            statistics.median(_slowest_rank_time(repetition, spec) - round_time for repetition, round_time in pairs),
        )
        for spec in repetitions_by_rank[0][0].times_with_all_reduce
    }
    lost_compute = statistics.median(
        statistics.fmean(
            timings.overlapped_all_reduce_timing[0] - timings.overlapped_all_reduce_timing[1] * round_time
            for timings in repetition
        )
        for repetition, round_time in pairs
    )
    sharing = NodeContention(
        ranks=len(repetitions_by_rank),
        slowdown=_concurrent_slowdown(
            [timings.compute_bound_times for repetition in repetitions for timings in repetition]
        ),
        overlap_slowdown=max(0.0, lost_compute / added[_OVERLAPPED_ALL_REDUCE]),
    )
    times = [CollectiveTime(kind=kind, size=size, time=time, min_time=time) for (kind, size), time in added.items()]
    try:
        return sharing, (fit_collective_time_curve("all_reduce", len(repetitions_by_rank), times),)
    except ConfigurationError:
        return sharing, ()


def _concurrent_slowdown(rounds: Sequence[tuple[float, float]]) -> float:
    """Return compute time with all ranks of a node running divided by that of one rank alone, at least 1."""
    return max(
        1.0, statistics.median(together for _, together in rounds) / statistics.median(alone for alone, _ in rounds)
    )


def _slowest_rank_time(repetition: Sequence[ContentionTimings], spec: CollectiveKindAndBytes) -> float:
    """Return the slowest rank's median seconds for a fixed compute load followed by the collective `spec`."""
    slowest: list[float] = [
        max(repeat) for repeat in zip(*(timings.times_with_all_reduce[spec] for timings in repetition), strict=True)
    ]
    return statistics.median(slowest)
