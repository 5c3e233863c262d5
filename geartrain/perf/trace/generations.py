"""The record of a run whose workers changed: what each generation of workers did, joined on the run's clock.

A generation ends when workers are lost, leave or join; the next one resumes from a checkpoint. What an earlier one did
after that checkpoint was done again, so it counts as lost work and not as steps:

    generation      steps of the run           lost work          restart         steps of the next generation
                    since ............. until ........... ended ........... since ...

Workers keep their number in the whole run, whoever is missing.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from math import inf

from geartrain.perf.trace.log import Blocked, RankLog, RunRecord

LOST_WORK, RESTART, AWAY = "lost work", "restart", "machine away"


@dataclass(frozen=True, kw_only=True)
class Generation:
    """What the same workers did.

    Attributes:
        record: of its ranks; its clock is the run's.
        workers: for each of its workers the number in the whole run.
        since: when it began to train.
        until: up to when what it did counts; infinite for the last one.
        ended: when it was interrupted.
        steps: [first, end) of those that count.
    """

    record: RunRecord
    workers: Sequence[int]
    since: float
    until: float = inf
    ended: float = inf
    steps: tuple[int, float] = (0, inf)


def joined_generations(generations: Sequence[Generation], num_workers: int) -> RunRecord:
    """One record of the whole run.

    Args:
        generations: in order, the last one not interrupted.
        num_workers: when nobody is missing.
    """
    last = generations[-1]
    logs: dict[int, RankLog] = {number: RankLog(number, "worker") for number in range(num_workers)}
    links: dict[str, float] = defaultdict(float)
    missed: dict[int, list[tuple[int, float]]] = defaultdict(list)
    lost: dict[int, str] = {}
    for position, one in enumerate(generations):
        number = _numbering(one.workers, num_workers)
        following = generations[position + 1].since if one is not last else inf
        for log in one.record.logs:
            whole = logs.setdefault(number(log.rank), RankLog(number(log.rank), log.role))
            _add(whole, log, one, position, number)
        for worker in set(range(num_workers)) - set(one.workers):
            missed[worker].append(one.steps)
        for rank in one.record.lost:
            taken = [mark.step for mark in one.record.logs[rank].steps if mark.end >= mark.begin]
            missed[number(rank)].append((max(taken, default=one.steps[0] - 1) + 1, one.steps[1]))
        for name, carried in one.record.link_bytes.items():
            links[name] += carried
        lost |= {number(rank): how for rank, how in one.record.lost.items()}
        if following < inf:
            for rank, whole in logs.items():
                _add_gap(whole, one, following, rank >= num_workers or rank in one.workers)
    number = _numbering(last.workers, num_workers)
    results = {number(rank): result for rank, result in enumerate(last.record.results)}
    end = max(log.end for log in last.record.logs)
    for rank, log in logs.items():
        if rank not in results and log.end < end:
            log.blocked.append(Blocked(max(log.end, last.since), end, None, "", AWAY))
            log.end = end
    ordered = sorted(logs)
    return replace(
        last.record,
        logs=[logs[rank] for rank in ordered],
        results=[results.get(rank) for rank in ordered],
        wall=sum(one.record.wall for one in generations),
        link_bytes=dict(links),
        lost=lost,
        missed=dict(missed),
    )


def _numbering(workers: Sequence[int], num_workers: int) -> Callable[[int], int]:
    """Rank in a generation -> number in the run; services come after all workers."""
    return lambda rank: workers[rank] if rank < len(workers) else num_workers + rank - len(workers)


def _add(whole: RankLog, log: RankLog, of: Generation, position: int, number: Callable[[int], int]) -> None:
    """Add what counts of a rank's log."""
    for op in log.ops:
        if of.since <= op.posted < of.until and (of.until == inf or 0 <= op.done <= of.until):
            peers = tuple(number(peer) for peer in op.peers)
            whole.ops.append(replace(op, key=(position, *op.key), peers=peers))
    for blocked in log.blocked:
        if of.since <= blocked.begin < of.until:
            key = None if blocked.key is None else (position, *blocked.key)
            whole.blocked.append(replace(blocked, key=key, end=min(blocked.end, of.until)))
    whole.spans += [span for span in log.spans if of.since <= span.begin and span.end <= of.until]
    whole.steps += [mark for mark in log.steps if of.since <= mark.begin and of.steps[0] <= mark.step < of.steps[1]]
    for name, value in log.counts.items():
        whole.counts[name] = whole.counts.get(name, 0.0) + value
    whole.end = max(whole.end, min(log.end, of.until))


def _add_gap(whole: RankLog, after: Generation, following: float, present: bool) -> None:
    """Until the next generation begins, nothing is learned."""
    parts = [(after.until, after.ended, LOST_WORK), (after.ended, following, RESTART)]
    for begin, end, what in parts if present else [(after.since, following, AWAY)]:
        if end > begin:
            whole.blocked.append(Blocked(begin, end, None, "", what))
    whole.end = following
