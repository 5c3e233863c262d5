"""Breakdown of each rank's time into compute, communication and waiting, from the logs of all ranks.

    ready(k)  = the latest `posted` time of operation k among its participants
    wait      = blocked time before ready(k), attributed to the rank that posted last
    exposed   = blocked time after ready(k), while data was in flight
    compute   = time - wait - exposed
    in flight = time with any operation of this rank ready but not done, including background ones (`communication`)
    hidden    = time in flight during which the main thread was not blocked
    codec     = the part of compute in spans called "compress" or "decompress"

Only stalls of the main thread count. A stall on a queue or background task is attributed to the background operations
that completed during it, each split at its `ready` time. The remainder, like a sleep, is a wait attributed to no rank.
A rank that posts after the operation completed here (the last receiver of a broadcast) does not affect `ready`.

A send completes when its last byte has left. With real sockets that means it reached the kernel, which may buffer
megabytes. The data stays in flight until the receive completes:

    in flight = (send done, receive done), while the receiver was blocked on a ready operation

Waits of the sender's main thread in this interval count as communication. If the receiver was computing or waiting for
a slower rank, the arrival time is unknown and they remain waits.

An operation that some rank never entered is never ready, so its entire stall is a wait for that rank. Traffic belongs
to the step in which its operation was posted, including background operations.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from operator import attrgetter, itemgetter
from typing import Any, Literal

from geartrain.core.trace.intervals import (
    Interval,
    clip_intervals,
    covered_seconds,
    merge_intervals,
    subtract_intervals,
)
from geartrain.core.trace.rank_log import CommOp, OpKey, RankLog, RunRecord

_PostTimesByOp = dict[OpKey, list[tuple[float, int]]]
_ReadyTimeByOp = dict[OpKey, tuple[float, int | None]]
_InFlightSends = list[tuple[float, float, CommOp]]
_BEGIN_TIME_KEY = attrgetter("begin")
_POST_TIME_KEY = attrgetter("posted")
_COMPLETION_TIME_KEY = attrgetter("done")

_COMPRESSION_SPAN_NAMES = frozenset({"compress", "decompress"})

SLEEP_STALL_REASON = "sleep"
"""The reason logged for a deliberate sleep."""


@dataclass(frozen=True, slots=True)
class Stall:
    """An interval in which a rank's main thread was blocked, classified as waiting or communicating.

    Attributes:
        kind: "communication" (data in flight) or "wait".
        reason: Operation type or, without an operation, the logged reason ("queue", "sleep").
        peer: Rank waited for, or the peer of a two-rank transfer. None if there is no single such rank.
        key: Operation identifier, if any.
    """

    begin: float
    end: float
    kind: Literal["communication", "wait"]
    reason: str
    peer: int | None = None
    key: OpKey | None = None


def stall_label(reason: str, peer: int | None, kind: str) -> str:
    """Describe the cause of a `Stall`, as in "all_reduce for rank 3"."""
    if peer is None:
        return reason
    return f"{reason} for rank {peer}" if kind == "wait" else f"{reason} with rank {peer}"


@dataclass(frozen=True, slots=True, kw_only=True)
class TimeBreakdown:
    """One rank's seconds of compute, communication and waiting in a time range, and the bytes and messages it sent."""

    begin: float
    end: float
    wait: float
    exposed_communication: float
    hidden_communication: float
    communication: float
    bytes_sent: int
    messages: int
    codec: float = 0.0

    @property
    def time(self) -> float:
        return self.end - self.begin

    @property
    def compute(self) -> float:
        """The seconds spent neither waiting nor in exposed communication."""
        return max(0.0, self.end - self.begin - self.wait - self.exposed_communication)


@dataclass(frozen=True, slots=True)
class StepBreakdown:
    """The time breakdown and logged metrics of one finished step of one rank."""

    step: int
    times: TimeBreakdown
    values: dict[str, Any] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class RankBreakdown:
    """One rank's compute, communication and wait times, for the entire run and for each logged step.

    Attributes:
        stalls: Stalls of the main thread, in order.
        op_ready_times: Time at which all relevant ranks had entered each operation; infinite if never.
        lost_at_step: The first step that the run took without this rank, or None if it was not lost.
    """

    rank: int
    role: str
    total: TimeBreakdown
    steps: tuple[StepBreakdown, ...]
    stalls: tuple[Stall, ...]
    op_ready_times: dict[OpKey, float]
    lost_at_step: int | None = None

    def is_member_at_step(self, step: int) -> bool:
        """Return whether this rank was a member of the run during `step`."""
        return self.lost_at_step is None or step < self.lost_at_step


@dataclass(frozen=True, slots=True)
class RunBreakdown:
    """The time breakdown of a run, with one entry per rank in rank order."""

    ranks: tuple[RankBreakdown, ...]

    def finished_steps(self) -> dict[int, list[TimeBreakdown]]:
        """Return each worker's compute, communication and wait times for every step that all its workers finished."""
        workers = [rank for rank in self.ranks if rank.role == "worker"]
        by_step: dict[int, list[TimeBreakdown]] = defaultdict(list)
        for rank in workers:
            for step in rank.steps:
                if rank.is_member_at_step(step.step):
                    by_step[step.step].append(step.times)
        return {
            step: by_step[step]
            for step in sorted(by_step)
            if len(by_step[step]) == sum(rank.is_member_at_step(step) for rank in workers)
        }

    def wait_seconds_by_rank_pair(self) -> dict[tuple[int, int | None], float]:
        """Return the total seconds waited, keyed by `(waiting rank, awaited rank or None)`."""
        seconds: dict[tuple[int, int | None], float] = defaultdict(float)
        for rank in self.ranks:
            for stall in rank.stalls:
                if stall.kind == "wait":
                    seconds[rank.rank, stall.peer] += stall.end - stall.begin
        return dict(seconds)


def compute_run_time_breakdown(record: RunRecord) -> RunBreakdown:
    """Break down each rank's time into compute, communication and waiting; see the module docstring."""
    posts: _PostTimesByOp = defaultdict(list)
    for log in record.logs:
        for op in log.ops:
            posts[op.key].append((op.posted, log.rank))
    for entries in posts.values():
        entries.sort()
    ready = [{op.key: _last_participant_arrival(op, posts[op.key]) for op in log.ops} for log in record.logs]
    in_flight = _in_flight_sends(record.logs, ready)
    ranks = []
    for log, ready_times in zip(record.logs, ready, strict=True):
        rank = _rank_time_breakdown(log, ready_times, in_flight.get(log.rank, []))
        if log.rank in record.lost:
            last_step = max((step.step for step in rank.steps), default=-1)
            rank = replace(rank, lost_at_step=last_step + 1)
        ranks.append(rank)
    return RunBreakdown(tuple(ranks))


@dataclass(frozen=True, kw_only=True)
class _RankTimeline:
    """The sorted, disjoint intervals that a rank spent in each category of `TimeBreakdown`."""

    waits: list[Interval]
    exposed: list[Interval]
    hidden: list[Interval]
    communication: list[Interval]
    codec: list[Interval]

    def measure(self, begin: float, end: float, ops: Sequence[CommOp]) -> TimeBreakdown:
        """Return the breakdown of the time from `begin` to `end`, in which the rank posted `ops`."""
        return TimeBreakdown(
            begin=begin,
            end=end,
            wait=covered_seconds(self.waits, begin, end),
            exposed_communication=covered_seconds(self.exposed, begin, end),
            hidden_communication=covered_seconds(self.hidden, begin, end),
            communication=covered_seconds(self.communication, begin, end),
            codec=covered_seconds(self.codec, begin, end),
            bytes_sent=sum(op.nbytes for op in ops),
            messages=sum(op.messages for op in ops),
        )


def _rank_time_breakdown(log: RankLog, ready: _ReadyTimeByOp, in_flight: _InFlightSends) -> RankBreakdown:
    end = log.end or _last_timestamp(log)
    stalls = _reclassify_waits_during_sends(log.rank, _classify_stalls(log, ready, end), in_flight)
    waits = [(stall.begin, stall.end) for stall in stalls if stall.kind == "wait"]
    exposed = [(stall.begin, stall.end) for stall in stalls if stall.kind == "communication"]
    blocked = merge_intervals([*waits, *exposed])
    transfers = merge_intervals((ready[op.key][0], op.done if op.done >= 0 else end) for op in log.ops)
    compression = merge_intervals(
        (span.begin, span.end) for span in log.spans if span.task_name == "" and span.name in _COMPRESSION_SPAN_NAMES
    )
    timeline = _RankTimeline(
        waits=waits,
        exposed=exposed,
        hidden=subtract_intervals(transfers, blocked),
        communication=merge_intervals([*transfers, *exposed]),
        codec=subtract_intervals(compression, blocked),
    )

    ops = sorted(log.ops, key=_POST_TIME_KEY)
    steps = []
    stop = 0  # if steps overlap, an operation counts for the earliest only
    for entry in sorted(log.steps, key=_BEGIN_TIME_KEY):
        if entry.end >= entry.begin:
            first = bisect_left(ops, entry.begin, lo=stop, key=_POST_TIME_KEY)
            stop = bisect_left(ops, entry.end, lo=first, key=_POST_TIME_KEY)
            times = timeline.measure(entry.begin, entry.end, ops[first:stop])
            steps.append(StepBreakdown(entry.step, times, entry.values))
    return RankBreakdown(
        rank=log.rank,
        role=log.role,
        total=timeline.measure(0.0, end, ops),
        steps=tuple(steps),
        stalls=tuple(stalls),
        op_ready_times={key: ready_time for key, (ready_time, _) in ready.items()},
    )


def _last_participant_arrival(op: CommOp, entries: list[tuple[float, int]]) -> tuple[float, int | None]:
    """Return `(time, rank)` of the last rank to enter a communication operation before it completed locally."""
    if op.done < 0:
        if len(entries) < len(op.peers):
            missing = set(op.peers) - {rank for _, rank in entries}
            return float("inf"), min(missing, default=None)
        return entries[-1]
    latest = entries[-1]
    if latest[0] > op.done:
        latest = entries[max(0, bisect_right(entries, op.done, key=lambda entry: entry[0]) - 1)]
    return latest


def _in_flight_sends(logs: Sequence[RankLog], ready: Sequence[_ReadyTimeByOp]) -> dict[int, _InFlightSends]:
    """Return, per rank, the time intervals in which a send had returned but its data had not yet been received."""
    sends = {op.key: (log.rank, op) for log in logs for op in log.ops if op.kind == "send" and not op.task_name}
    by_rank: dict[int, _InFlightSends] = defaultdict(list)
    for log, ready_times in zip(logs, ready, strict=True):
        late = [op for op in log.ops if op.kind == "recv" and op.key in sends and op.done > sends[op.key][1].done >= 0]
        flights = {
            task_name: _transfer_stalls(log, task_name, ready_times) for task_name in {op.task_name for op in late}
        }
        for op in late:
            rank, send = sends[op.key]
            for begin, end in clip_intervals(flights[op.task_name], send.done, op.done):
                by_rank[rank].append((begin, end, send))
    return {rank: _trim_overlapping_sends(pieces) for rank, pieces in by_rank.items()}


def _transfer_stalls(log: RankLog, task_name: str, ready: _ReadyTimeByOp) -> list[Interval]:
    """Return the intervals in which a thread blocked on communication that all peers had entered."""
    stalls = []
    for blocked in log.blocked:
        if blocked.task_name == task_name and blocked.key is not None and blocked.key in ready:
            ready_time, _ = ready[blocked.key]
            stalls.append((max(blocked.begin, ready_time), blocked.end))
    return merge_intervals(stalls)


def _trim_overlapping_sends(pieces: _InFlightSends) -> _InFlightSends:
    """Sort the time intervals of in-flight sends and trim their overlaps, so that no time is counted twice."""
    result = []
    covered = 0.0
    for begin, end, op in sorted(pieces, key=itemgetter(0, 1)):
        if end > covered:
            result.append((max(begin, covered), end, op))
            covered = end
    return result


def _reclassify_waits_during_sends(rank: int, parts: Sequence[Stall], in_flight: _InFlightSends) -> list[Stall]:
    """Reclassify waits as communication where the rank's own sends were still in flight."""
    result: list[Stall] = []
    for part in parts:
        if part.kind == "communication" or part.reason == SLEEP_STALL_REASON:
            result.append(part)
            continue
        first = bisect_right(in_flight, part.begin, key=itemgetter(1))
        holes = []
        for begin, end, send in in_flight[first : bisect_left(in_flight, part.end, key=itemgetter(0))]:
            piece = max(begin, part.begin), min(end, part.end)
            holes.append(piece)
            result.append(Stall(*piece, "communication", send.kind, _other_peer(send, rank), send.key))
        result += [
            replace(part, begin=begin, end=end) for begin, end in subtract_intervals([(part.begin, part.end)], holes)
        ]
    return sorted(result, key=_BEGIN_TIME_KEY)


def _other_peer(op: CommOp, rank: int) -> int:
    return op.peers[1] if op.peers[0] == rank else op.peers[0]


def _classify_stalls(log: RankLog, ready: _ReadyTimeByOp, end: float) -> list[Stall]:
    """Split the main thread's blocked time into waiting for peers to arrive and communicating once they have."""
    ops = {op.key: op for op in log.ops}
    background_ops = sorted((op for op in log.ops if op.task_name and op.done >= 0), key=_COMPLETION_TIME_KEY)
    parts: list[Stall] = []
    now = 0.0  # overlapping blocked intervals count once
    for blocked in sorted((b for b in log.blocked if b.task_name == ""), key=_BEGIN_TIME_KEY):
        begin = max(blocked.begin, now)
        stop = blocked.end if blocked.end >= blocked.begin else end
        if stop <= begin:
            continue
        now = stop
        op = None if blocked.key is None else ops.get(blocked.key)
        if op is not None:
            parts.extend(_split_stall_into_wait_and_comm(log.rank, op, begin, stop, *ready[op.key]))
        elif blocked.reason == SLEEP_STALL_REASON:
            parts.append(Stall(begin, stop, "wait", blocked.reason))
        else:
            reason = blocked.reason or "something else"
            parts.extend(_attribute_stall_to_background_comm(log.rank, begin, stop, reason, background_ops, ready))
    return parts


def _split_stall_into_wait_and_comm(
    rank: int, op: CommOp, begin: float, end: float, ready: float, last: int | None
) -> list[Stall]:
    """Split time blocked on `op` into waiting until the last rank arrives, at time `ready`, and communication after."""
    if last == rank:  # this rank posted last
        ready = begin
    middle = min(max(ready, begin), end)
    parts = []
    if middle > begin:
        parts.append(Stall(begin, middle, "wait", op.kind, last, op.key))
    if end > middle:
        other = _other_peer(op, rank) if len(op.peers) == 2 else None
        parts.append(Stall(middle, end, "communication", op.kind, other, op.key))
    return parts


def _attribute_stall_to_background_comm(
    rank: int, begin: float, end: float, reason: str, background_ops: list[CommOp], ready: _ReadyTimeByOp
) -> list[Stall]:
    """Attribute time blocked on a queue or task to the background communication that completed meanwhile.

    The main thread blocks on a task or queue because that task is communicating, so the latest completion takes
    precedence.
    """
    rest = [(begin, end)]
    parts = []
    first = bisect_right(background_ops, begin, key=_COMPLETION_TIME_KEY)
    for op in reversed(background_ops[first : bisect_right(background_ops, end, key=_COMPLETION_TIME_KEY)]):
        for piece in clip_intervals(rest, op.posted, op.done):
            parts.extend(_split_stall_into_wait_and_comm(rank, op, *piece, *ready[op.key]))
        rest = subtract_intervals(rest, [(op.posted, op.done)])
    parts.extend(Stall(*piece, "wait", reason) for piece in rest)
    return sorted(parts, key=_BEGIN_TIME_KEY)


def _last_timestamp(log: RankLog) -> float:
    """Return the latest timestamp in the log of a rank that did not record its end."""
    times = [0.0, *(op.posted for op in log.ops), *(op.done for op in log.ops), *(b.end for b in log.blocked)]
    return max([*times, *(mark.end for mark in log.steps), *(mark.begin for mark in log.steps)])
