"""Merges the logs from before and after each restart of an elastic run onto one timeline.

A generation of workers ends when some fail, leave or join, and the next resumes from a checkpoint. Training after that
checkpoint is repeated, so it counts as lost work rather than as steps:

    generation      steps of the run           lost work          restart         steps of the next generation
                    start_time ........ work_lost_after . interrupted_at .. start_time ...

Workers keep their original rank throughout the merged record.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from math import inf

from geartrain.training.trace.rank_log import BlockedInterval, RankLog, RunRecord

LOST_WORK = "lost work"
RESTART = "restart"
NODE_ABSENT = "machine away"


@dataclass(frozen=True, kw_only=True)
class RestartGeneration:
    """A period of a run with a fixed set of workers.

    Attributes:
        record: Logs of its ranks, on the run's clock.
        workers: Original rank of each worker.
        start_time: Time at which training started.
        work_lost_after: Time after which its work was lost; infinite for the last generation.
        interrupted_at: Time at which it was interrupted.
        steps: Half-open range of the steps that were not lost.
    """

    record: RunRecord
    workers: Sequence[int]
    start_time: float
    work_lost_after: float = inf
    interrupted_at: float = inf
    steps: tuple[int, float] = (0, inf)


def merge_elastic_run_records(generations: Sequence[RestartGeneration], num_workers: int) -> RunRecord:
    """Merge the logs of the periods between an elastic run's restarts into one record.

    Args:
        generations: Generations in order. The last was not interrupted.
        num_workers: Number of workers when none is missing.
    """
    last = generations[-1]
    logs: dict[int, RankLog] = {number: RankLog(number, "worker") for number in range(num_workers)}
    links: dict[str, float] = defaultdict(float)
    missed: dict[int, list[tuple[int, float]]] = defaultdict(list)
    lost: dict[int, str] = {}
    for position, generation in enumerate(generations):
        number = _original_rank_mapping(generation.workers, num_workers)
        next_start = generations[position + 1].start_time if generation is not last else inf
        for log in generation.record.logs:
            merged_log = logs.setdefault(number(log.rank), RankLog(number(log.rank), log.role))
            _append_log(merged_log, log, generation, position, number)
        for worker in set(range(num_workers)) - set(generation.workers):
            missed[worker].append(generation.steps)
        for rank in generation.record.lost:
            finished = [mark.step for mark in generation.record.logs[rank].steps if mark.end >= mark.begin]
            missed[number(rank)].append((max(finished, default=generation.steps[0] - 1) + 1, generation.steps[1]))
        for name, nbytes in generation.record.link_bytes.items():
            links[name] += nbytes
        lost |= {number(rank): cause for rank, cause in generation.record.lost.items()}
        if next_start < inf:
            for rank, merged_log in logs.items():
                is_present = rank >= num_workers or rank in generation.workers  # services never leave
                _record_restart_downtime(merged_log, generation, next_start, is_present)
    number = _original_rank_mapping(last.workers, num_workers)
    results = {number(rank): result for rank, result in enumerate(last.record.results)}
    end = max(log.end for log in last.record.logs)
    for rank, log in logs.items():
        if rank not in results and log.end < end:
            log.blocked.append(BlockedInterval(max(log.end, last.start_time), end, None, "", NODE_ABSENT))
            log.end = end
    ordered = sorted(logs)
    return replace(
        last.record,
        logs=[logs[rank] for rank in ordered],
        results=[results.get(rank) for rank in ordered],
        wall=sum(generation.record.wall for generation in generations),
        link_bytes=dict(links),
        lost=lost,
        missed=dict(missed),
    )


def _original_rank_mapping(workers: Sequence[int], num_workers: int) -> Callable[[int], int]:
    """Return a function from the ranks after an elastic restart to the original ranks, with workers numbered first."""
    return lambda rank: workers[rank] if rank < len(workers) else num_workers + rank - len(workers)


def _append_log(
    merged_log: RankLog, log: RankLog, generation: RestartGeneration, position: int, to_run_rank: Callable[[int], int]
) -> None:
    """Append the entries of a rank's log that were not lost to a restart."""
    for op in log.ops:
        is_kept = generation.work_lost_after == inf or 0 <= op.done <= generation.work_lost_after
        if generation.start_time <= op.posted < generation.work_lost_after and is_kept:
            peers = tuple(to_run_rank(peer) for peer in op.peers)
            merged_log.ops.append(replace(op, key=(position, *op.key), peers=peers))
    for blocked in log.blocked:
        if generation.start_time <= blocked.begin < generation.work_lost_after:
            key = None if blocked.key is None else (position, *blocked.key)
            merged_log.blocked.append(replace(blocked, key=key, end=min(blocked.end, generation.work_lost_after)))
    merged_log.spans += [
        span for span in log.spans if generation.start_time <= span.begin and span.end <= generation.work_lost_after
    ]
    merged_log.steps += [
        mark
        for mark in log.steps
        if generation.start_time <= mark.begin and generation.steps[0] <= mark.step < generation.steps[1]
    ]
    for name, value in log.counts.items():
        merged_log.counts[name] = merged_log.counts.get(name, 0.0) + value
    merged_log.end = max(merged_log.end, min(log.end, generation.work_lost_after))


def _record_restart_downtime(
    merged_log: RankLog, generation: RestartGeneration, next_start: float, present: bool
) -> None:
    """Log a rank's time until training resumes: as lost work and restart, or as the absence of its node."""
    if present:
        parts = [
            (generation.work_lost_after, generation.interrupted_at, LOST_WORK),
            (generation.interrupted_at, next_start, RESTART),
        ]
    else:
        parts = [(generation.start_time, next_start, NODE_ABSENT)]
    for begin, end, reason in parts:
        if end > begin:
            merged_log.blocked.append(BlockedInterval(begin, end, None, "", reason))
    merged_log.end = next_start
