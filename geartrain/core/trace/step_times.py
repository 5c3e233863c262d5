"""The mean time breakdown and traffic of a run's steps.

    step_time: mean step of the worker that takes longest for all steps together
    compute, exposed communication, hidden communication: of the busiest worker, which spends most time not waiting
    wait: the rest of step_time, so that compute, exposed communication and wait add up to it
    codec, communication: also of that worker; codec is part of compute, and communication is exposed plus hidden
    max_compute: of the worker that computes longest. That is another one if a slow link keeps the busiest one busy.
    bytes, messages: mean over workers and steps

The first step is excluded as warmup (allocations, connections, first batches) unless it is the only one. Services count
only in `busiest_rank_bytes`. A worker is excluded from steps taken without it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from itertools import groupby

from geartrain.core.trace.rank_log import RunRecord
from geartrain.core.trace.time_breakdown import RunBreakdown, TimeBreakdown

WARMUP_STEPS = 1
"""Number of initial steps excluded from means."""

_TIE_TOLERANCE = 1e-9  # relative: times this close differ by rounding only


@dataclass(frozen=True, slots=True, kw_only=True)
class MeanStepStatistics:
    """Mean step times in seconds, and traffic per worker and step (an integer if all are equal)."""

    steps: int
    step_time: float
    compute: float
    exposed_communication: float
    wait: float
    hidden_communication: float
    bytes_sent: float
    messages: float
    codec: float = 0.0
    communication: float = 0.0
    max_compute: float = 0.0


def mean_step_statistics(
    breakdown: RunBreakdown, warm_up: int = WARMUP_STEPS, period: int = 1
) -> MeanStepStatistics | None:
    """Return the mean time and traffic of the steps that all workers finished after warmup, or None if there are none.

    If the run is too short, fewer warmup steps are excluded. If the steps hold at least one `period` of a periodic
    strategy, only whole periods count.
    """
    by_step = breakdown.finished_steps()
    counted = _steps_after_warmup(by_step, warm_up, period)
    if not counted:
        return None
    slowest: list[TimeBreakdown] = []
    busiest: list[TimeBreakdown] = []
    most_computing: list[TimeBreakdown] = []
    for _, group in groupby((by_step[step] for step in counted), key=len):  # until a worker leaves or joins
        by_worker = list(zip(*group, strict=True))
        slowest += _longest_worker(by_worker, lambda times: times.time)
        # Where all wait for a straggler, any of them may take longest. Only the straggler's times show the cause.
        busiest += _longest_worker(by_worker, lambda times: times.time - times.wait)
        most_computing += _longest_worker(by_worker, lambda times: times.compute)

    step_time = _mean(times.time for times in slowest)
    wait = _mean(times.wait for times in busiest)
    lead = step_time - _mean(times.time for times in busiest)
    if lead > _TIE_TOLERANCE * step_time:
        wait += lead
    all_times = [times for step in counted for times in by_step[step]]
    return MeanStepStatistics(
        steps=len(counted),
        step_time=step_time,
        compute=_mean(times.compute for times in busiest),
        exposed_communication=_mean(times.exposed_communication for times in busiest),
        wait=wait,
        hidden_communication=_mean(times.hidden_communication for times in busiest),
        bytes_sent=_mean(times.bytes_sent for times in all_times),
        messages=_mean(times.messages for times in all_times),
        codec=_mean(times.codec for times in busiest),
        communication=_mean(times.communication for times in busiest),
        max_compute=_mean(times.compute for times in most_computing),
    )


def mean_step_samples(record: RunRecord, breakdown: RunBreakdown, warm_up: int, period: int) -> float:
    """Return the samples that all workers together report per step, over the steps of `mean_step_statistics`."""
    counted = frozenset(_steps_after_warmup(breakdown.finished_steps(), warm_up, period))
    total = 0.0
    for log in record.logs:
        if log.role == "worker":
            total += sum(entry.values.get("samples", 0) for entry in log.steps if entry.step in counted)
    return total / max(len(counted), 1)


def busiest_rank_bytes(
    record: RunRecord, breakdown: RunBreakdown, warm_up: int = WARMUP_STEPS, period: int = 1
) -> float:
    """Return the most bytes per step sent by any worker or server, or 0 without a finished step.

    The steps are those of `mean_step_statistics`. Worker traffic outside them is excluded, such as the initial weights
    or a final average that a fast worker starts early. A service has no steps, so everything it sends during the
    workers' steps counts.
    """
    counted = frozenset(_steps_after_warmup(breakdown.finished_steps(), warm_up, period))
    if not counted:
        return 0.0
    workers = [rank for rank in breakdown.ranks if rank.role == "worker"]
    steps = [[entry.times for entry in rank.steps if entry.step in counted] for rank in workers]
    begin = min(entry.begin for rank_steps in steps for entry in rank_steps)
    end = max(entry.end for rank_steps in steps for entry in rank_steps)
    sent = [_mean(entry.bytes_sent for entry in rank_steps) for rank_steps in steps if rank_steps]
    services = [log for log in record.logs if log.role != "worker"]
    sent += [sum(op.nbytes for op in log.ops if begin <= op.posted < end) / len(counted) for log in services]
    return max(sent)


def _steps_after_warmup(finished: Iterable[int], warm_up: int, period: int) -> list[int]:
    """Return the steps after warmup, without the first few if the rest then fills whole periods."""
    steps = list(finished)
    steps = steps[warm_up:] or steps[WARMUP_STEPS:] or steps
    return steps[len(steps) % period :] or steps


def _longest_worker(
    by_worker: list[tuple[TimeBreakdown, ...]], seconds: Callable[[TimeBreakdown], float]
) -> tuple[TimeBreakdown, ...]:
    """Return the steps of the first worker that has the most `seconds` in all of them together.

    Taking the slowest worker of each step would count a lag more than once: in the slow worker's own step, and in
    each later one in which others wait for it. With asynchronous workers, it would add up lags that overlap.
    """
    totals = [sum(seconds(times) for times in worker) for worker in by_worker]
    threshold = max(totals) - _TIE_TOLERANCE * abs(max(totals))
    return next(worker for worker, total in zip(by_worker, totals, strict=True) if total >= threshold)


def _mean(values: Iterable[float]) -> float:
    """Return the mean, or the common value with its original type if all values are equal."""
    numbers = list(values)
    if all(number == numbers[0] for number in numbers):
        return numbers[0]
    return sum(numbers) / len(numbers)
