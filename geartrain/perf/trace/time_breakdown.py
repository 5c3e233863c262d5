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

from geartrain.perf.trace.intervals import Interval, merge_intervals, overlap_per_window, subtract_intervals
from geartrain.perf.trace.rank_log import CommOp, OpKey, RankLog, RunRecord
from geartrain.perf.trace.restarts import LOST_WORK, NODE_ABSENT, RESTART

_PostTimesByOp = dict[OpKey, list[tuple[float, int]]]
_ReadyTimeByOp = dict[OpKey, tuple[float, int | None]]
_InFlightSends = list[tuple[float, float, CommOp]]
_BEGIN_TIME_KEY = attrgetter("begin")
_POST_TIME_KEY = attrgetter("posted")
_COMPLETION_TIME_KEY = attrgetter("done")

_COMPRESSION_SPAN_NAMES = frozenset({"compress", "decompress"})

SLEEP_STALL_REASON = "sleep"
"""The reason logged for a deliberate sleep."""

_NON_COMM_STALL_REASONS = frozenset({SLEEP_STALL_REASON, LOST_WORK, RESTART, NODE_ABSENT})
"""Stall reasons that are never attributed to background communication."""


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
        missed_steps: Half-open ranges of the steps taken without this rank.
    """

    rank: int
    role: str
    total: TimeBreakdown
    steps: tuple[StepBreakdown, ...]
    stalls: tuple[Stall, ...]
    op_ready_times: dict[OpKey, float]
    missed_steps: tuple[tuple[int, float], ...] = ()

    def is_member_at_step(self, step: int) -> bool:
        """Return whether this rank was a member of the run during `step`."""
        return not any(first <= step < end for first, end in self.missed_steps)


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
    ranks = (_rank_time_breakdown(log, ready[i], in_flight.get(log.rank, [])) for i, log in enumerate(record.logs))
    return RunBreakdown(tuple(replace(rank, missed_steps=_steps_missed_by_worker(record, rank)) for rank in ranks))


def _steps_missed_by_worker(record: RunRecord, rank: RankBreakdown) -> tuple[tuple[int, float], ...]:
    """Return the ranges of steps that ran without this worker: as recorded, or else all steps after it died."""
    if rank.rank in record.missed or rank.rank not in record.lost:
        return tuple(record.missed.get(rank.rank, ()))
    return ((max((step.step for step in rank.steps), default=-1) + 1, float("inf")),)


def _rank_time_breakdown(log: RankLog, ready: _ReadyTimeByOp, in_flight: _InFlightSends) -> RankBreakdown:
    end = log.end or _last_timestamp(log)
    stall = tuple(_reclassify_waits_during_sends(log.rank, _classify_stalls(log, ready, end), in_flight))
    waits = [(part.begin, part.end) for part in stall if part.kind == "wait"]
    exposed = [(part.begin, part.end) for part in stall if part.kind == "communication"]
    flights = merge_intervals((ready[op.key][0], op.done if op.done >= 0 else end) for op in log.ops)
    hidden = subtract_intervals(flights, merge_intervals([*waits, *exposed]))
    comm = merge_intervals([*flights, *exposed])
    marks = sorted((mark for mark in log.steps if mark.end >= mark.begin), key=_BEGIN_TIME_KEY)
    windows = [(mark.begin, mark.end) for mark in marks]
    spans = merge_intervals(
        (span.begin, span.end) for span in log.spans if span.task_name == "" and span.name in _COMPRESSION_SPAN_NAMES
    )
    codec = subtract_intervals(spans, merge_intervals([*waits, *exposed]))
    steps = _time_breakdown_per_window(windows, waits, exposed, hidden, comm, codec, log.ops)
    total = _time_breakdown_per_window([(0.0, end)], waits, exposed, hidden, comm, codec, log.ops)[0]
    total = replace(total, bytes_sent=sum(op.nbytes for op in log.ops), messages=sum(op.messages for op in log.ops))
    return RankBreakdown(
        log.rank,
        log.role,
        total,
        tuple(StepBreakdown(mark.step, times, mark.values) for mark, times in zip(marks, steps, strict=True)),
        stall,
        {key: ready_time for key, (ready_time, _) in ready.items()},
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
            by_rank[rank] += [
                (*piece, send) for piece in _clip_sorted_intervals(flights[op.task_name], send.done, op.done)
            ]
    return {rank: _trim_overlapping_sends(pieces) for rank, pieces in by_rank.items()}


def _transfer_stalls(log: RankLog, task_name: str, ready: _ReadyTimeByOp) -> list[Interval]:
    """Return the intervals in which a thread blocked on communication that all peers had entered."""
    blocked = (interval for interval in log.blocked if interval.task_name == task_name and interval.key in ready)
    return merge_intervals((max(interval.begin, ready[interval.key or ()][0]), interval.end) for interval in blocked)


def _clip_sorted_intervals(intervals: list[Interval], begin: float, end: float) -> list[Interval]:
    """Clip sorted, disjoint intervals to the range from `begin` to `end`."""
    first = bisect_right(intervals, begin, key=itemgetter(1))
    return _clip_intervals(intervals[first : bisect_left(intervals, end, key=itemgetter(0))], begin, end)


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
        if part.kind == "communication" or part.reason in _NON_COMM_STALL_REASONS:
            result.append(part)
            continue
        first = bisect_right(in_flight, part.begin, key=itemgetter(1))
        holes = []
        for begin, end, send in in_flight[first : bisect_left(in_flight, part.end, key=itemgetter(0))]:
            piece = max(begin, part.begin), min(end, part.end)
            holes.append(piece)
            result.append(Stall(*piece, "communication", send.kind, send.peers[send.peers[0] == rank], send.key))
        result += [
            replace(part, begin=begin, end=end) for begin, end in subtract_intervals([(part.begin, part.end)], holes)
        ]
    return sorted(result, key=_BEGIN_TIME_KEY)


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
        else:
            reason = blocked.reason or "something else"
            parts.extend(
                _attribute_stall_to_background_comm(
                    log.rank, begin, stop, reason, [] if reason in _NON_COMM_STALL_REASONS else background_ops, ready
                )
            )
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
        other = op.peers[op.peers[0] == rank] if len(op.peers) == 2 else None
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
        for piece in _clip_intervals(rest, op.posted, op.done):
            parts.extend(_split_stall_into_wait_and_comm(rank, op, *piece, *ready[op.key]))
        rest = subtract_intervals(rest, [(op.posted, op.done)])
    parts.extend(Stall(*piece, "wait", reason) for piece in rest)
    return sorted(parts, key=_BEGIN_TIME_KEY)


def _clip_intervals(intervals: list[Interval], begin: float, end: float) -> list[Interval]:
    both = ((max(begin, interval[0]), min(end, interval[1])) for interval in intervals)
    return [interval for interval in both if interval[0] < interval[1]]


def _time_breakdown_per_window(
    windows: Sequence[Interval],
    waits: list[Interval],
    exposed: list[Interval],
    hidden: list[Interval],
    comm: list[Interval],
    codec: list[Interval],
    ops: list[CommOp],
) -> list[TimeBreakdown]:
    times = zip(*(overlap_per_window(parts, windows) for parts in (waits, exposed, hidden, comm, codec)), strict=True)
    traffic = _traffic_per_window(windows, ops)
    return [
        TimeBreakdown(
            begin=begin,
            end=end,
            wait=wait,
            exposed_communication=communication,
            hidden_communication=overlapped,
            communication=in_flight,
            bytes_sent=nbytes,
            messages=messages,
            codec=codec_time,
        )
        for (begin, end), (wait, communication, overlapped, in_flight, codec_time), (nbytes, messages) in zip(
            windows, times, traffic, strict=True
        )
    ]


def _traffic_per_window(windows: Sequence[Interval], ops: list[CommOp]) -> list[tuple[int, int]]:
    """Return the `(bytes, messages)` of the communication that a rank started in each time range `[begin, end)`."""
    totals = [[0, 0] for _ in windows]
    index = 0
    for op in sorted(ops, key=_POST_TIME_KEY):
        while index < len(windows) and op.posted >= windows[index][1]:
            index += 1
        if index < len(windows) and windows[index][0] <= op.posted:
            totals[index][0] += op.nbytes
            totals[index][1] += op.messages
    return [(nbytes, messages) for nbytes, messages in totals]


def _last_timestamp(log: RankLog) -> float:
    """Return the latest timestamp in the log of a rank that did not record its end."""
    times = [0.0, *(op.posted for op in log.ops), *(op.done for op in log.ops), *(b.end for b in log.blocked)]
    return max([*times, *(mark.end for mark in log.steps), *(mark.begin for mark in log.steps)])
