"""The mean step of a run: one number per kind of time, for tables.

    step_time = mean over the counted steps of the time of that step's slowest worker
    compute, exposed communication, wait, hidden communication: of the same worker in the same step, so they add up
    codec, wire: of that worker, too; codec is a part of compute, wire has exposed and hidden communication in it
    bytes, messages: mean over the workers and the counted steps

Counted are all steps but the first, which warms up (allocations, connections, first batches); of a run of one step,
that step. Services are left out, except in `busiest`. So is a worker in the steps that the others took without it.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from geartrain.perf.trace.log import RunRecord
from geartrain.perf.trace.split import Shares, Split

WARM_UP = 1
"""Steps at the start of a run that means leave out."""

_TIE = 1e-9  # relative: times this close differ by rounding only


@dataclass(frozen=True, slots=True, kw_only=True)
class MeanStep:
    """See the module. Seconds; `bytes_sent` and `messages` per worker and step, whole when the same everywhere."""

    steps: int
    step_time: float
    compute: float
    exposed_communication: float
    wait: float
    hidden_communication: float
    bytes_sent: float
    messages: float
    codec: float = 0.0
    wire: float = 0.0


def mean_step(split: Split, warm_up: int = WARM_UP) -> MeanStep | None:
    """The mean over the steps that all workers finished but the first `warm_up`; None when there is none.

    A run that has no more steps than that leaves out as few as can be.
    """
    by_step = split.finished()
    counted = _counted(by_step, warm_up)
    if not counted:
        return None
    slowest = [_slowest(by_step[step]) for step in counted]
    everyone = [shares for step in counted for shares in by_step[step]]
    return MeanStep(
        steps=len(counted),
        step_time=_mean(shares.time for shares in slowest),
        compute=_mean(shares.compute for shares in slowest),
        exposed_communication=_mean(shares.exposed_communication for shares in slowest),
        wait=_mean(shares.wait for shares in slowest),
        hidden_communication=_mean(shares.hidden_communication for shares in slowest),
        bytes_sent=_mean(shares.bytes_sent for shares in everyone),
        messages=_mean(shares.messages for shares in everyone),
        codec=_mean(shares.codec for shares in slowest),
        wire=_mean(shares.wire for shares in slowest),
    )


def busiest(record: RunRecord, split: Split, warm_up: int = WARM_UP) -> float:
    """Bytes per step of the rank, services included, that sends most; 0 without a finished step.

    Counted are the steps of `mean_step`. What a worker sends before, between and after them belongs to no step: weights
    at the start, or a last average, which a fast worker begins while others still train. A service has no steps of its
    own, so all that it sends while workers are in theirs counts.
    """
    counted = frozenset(_counted(split.finished(), warm_up))
    if not counted:
        return 0.0
    workers = [rank for rank in split.ranks if rank.role == "worker"]
    steps = [[one.shares for one in rank.steps if one.step in counted] for rank in workers]
    begin = min(one.begin for mine in steps for one in mine)
    end = max(one.end for mine in steps for one in mine)
    sent = [_mean(one.bytes_sent for one in mine) for mine in steps if mine]
    services = [log for log in record.logs if log.role != "worker"]
    sent += [sum(op.nbytes for op in log.ops if begin <= op.posted < end) / len(counted) for log in services]
    return max(sent)


def _counted(finished: Iterable[int], warm_up: int) -> list[int]:
    """The steps that means are of: all that are finished but the first ones."""
    steps = list(finished)
    return steps[warm_up:] or steps[WARM_UP:] or steps


def _slowest(shares: list[Shares]) -> Shares:
    """The worker with the longest step; among equals (all left a collective together) the one that waited least."""
    longest = max(one.time for one in shares)
    return min((one for one in shares if one.time >= longest * (1 - _TIE)), key=lambda one: one.wait)


def _mean(values: Iterable[float]) -> float:
    """The mean; exactly the value, of its own type, when all are equal."""
    numbers = list(values)
    if all(number == numbers[0] for number in numbers):
        return numbers[0]
    return sum(numbers) / len(numbers)
