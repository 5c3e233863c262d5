"""Measures whether the other machines have made a job faster."""

from __future__ import annotations

import math
import statistics
from dataclasses import dataclass

from geartrain.common.job_record import JobPhase, JobRecord
from geartrain.common.number_format import format_duration
from geartrain.elastic.admission import compute_seconds

_MIN_TIMINGS = 4
_MAX_ERROR = 0.05
_STANDARD_ERRORS = 3  # There may be only a few timings.
_PAUSE_FACTOR = 3
_LAUNCH_SECONDS = 1.0  # about what `run` takes before it starts the script
_ADDED_SECONDS = (1.5, 7.0)
"""The range of what a job adds to the script outside its steps: imports, the wait for starting nodes, and the end."""


@dataclass(frozen=True, kw_only=True)
class _Interval:
    """The steps between two records.

    Attributes:
        has_event: Whether the nodes have changed, which explains any pause in it.
    """

    steps: int
    seconds: float
    has_event: bool


def _pauses(intervals: list[_Interval]) -> list[float]:
    """Return the seconds of each interval that its steps do not explain."""
    usual = statistics.median(each.seconds / each.steps for each in intervals)
    limit = _PAUSE_FACTOR * usual
    return [each.seconds - usual * each.steps if each.seconds > usual * each.steps + limit else 0 for each in intervals]


class SpeedupMeter:
    """Compares the time of the steps in which other nodes took part with the main node's time for a step alone.

    That gives a range. Steps vary, and a pause may be a stall of another node, or an evaluation that the script would
    also have alone. The result is one figure only if it is within 5 % of the whole range.
    """

    def __init__(self) -> None:
        self._previous: JobRecord | None = None
        self._names: set[str] = set()
        self._alone: list[_Interval] = []
        self._shared: list[_Interval] = []
        self._is_shared = False  # since the previous record
        self._waiting_seconds = 0.0  # before the first step

    def update(self, record: JobRecord) -> None:
        """Take the main node's newest record."""
        # A node may have come and gone between two of the records that this meter sees.
        joins = [event for event in record.events if event.kind == "joined" and event.node_id != record.main_id]
        joined = {event.name for event in joins}
        has_others = len(record.members) > 1 or bool(record.joining)
        self._is_shared = self._is_shared or has_others or not joined <= self._names
        self._names |= joined | {member.name for member in record.members[1:]}
        if record.num_commits == 0 and record.phase is not JobPhase.STARTING and joins:
            self._waiting_seconds = joins[-1].time - record.start_time
        previous = self._previous
        if previous is None or previous.main_id != record.main_id:
            self._previous = record
            return
        steps = record.step - previous.step
        if steps <= 0:
            return
        if previous.num_commits > 0:  # the time before the first commit is that of the start
            has_event = record.events[-1:] != previous.events[-1:] or bool(previous.joining)
            interval = _Interval(steps=steps, seconds=record.time - previous.time, has_event=has_event)
            (self._shared if self._is_shared else self._alone).append(interval)
        self._previous = record
        self._is_shared = has_others

    def describe(self, total_seconds: float) -> str | None:
        """Return the result for a script that has taken `total_seconds`, or None if it has not trained."""
        record = self._previous
        if record is None or record.num_commits == 0:
            return None
        name = record.main.name
        if not self._names:
            return f"{name} trained alone; no other machine took part"
        if not self._shared:
            return f"{name} took nearly all steps alone"

        took = format_duration(total_seconds)
        steps = sum(each.steps for each in self._shared)
        rest = total_seconds - self._waiting_seconds - sum(each.seconds for each in self._shared)
        pauses = sum(
            pause for pause, each in zip(_pauses(self._shared), self._shared, strict=True) if not each.has_event
        )
        most_rest, least_rest = (max(0.0, rest - seconds) for seconds in _ADDED_SECONDS)
        command_seconds = total_seconds + _LAUNCH_SECONDS
        timed = self._step_seconds_alone()
        if timed is None:
            unknown = f"the speedup is unknown, since {name} was hardly timed alone"
            predicted = compute_seconds(record, [record.main])  # which flatters the other machines
            if predicted is None:
                return f"{unknown} (the run took {took})"
            most = (most_rest + pauses + steps * predicted) / command_seconds
            if most < 1 - _MAX_ERROR:
                return f"probably slower than {name} alone ({took})"
            return f"{unknown} (the run took {took}; probably at most {most:.1f} times as fast)"

        step, error = timed
        low = max(0.0, least_rest + steps * (step - error)) / command_seconds
        high = (most_rest + pauses + steps * (step + error)) / command_seconds
        middle = (low + high) / 2
        instead = f"{took} instead of {format_duration(middle * command_seconds)}"
        for digits in (1, 2):
            if (1 - _MAX_ERROR) * high <= round(middle, digits) <= (1 + _MAX_ERROR) * low:
                if high < 1:
                    return f"slower than {name} alone ({instead})"
                if low <= 1:
                    return f"not clearly faster than {name} alone ({took})"
                return f"{middle:.{digits}f} times as fast as {name} alone ({instead})"
        if high < 1:
            return f"slower than {name} alone ({took})"
        bounds = f"{math.floor(10 * low) / 10} to {math.ceil(10 * high) / 10}"
        return f"the exact speedup is unknown: {bounds} times as fast as {name} alone ({took})"

    def _step_seconds_alone(self) -> tuple[float, float] | None:
        """Return the main node's time for a step without warm-up and pauses, and by how much that may be wrong."""
        if len(self._alone) < _MIN_TIMINGS:
            return None
        plain = [each for each, pause in zip(self._alone, _pauses(self._alone), strict=True) if not pause]
        if len(plain) < _MIN_TIMINGS:
            return None
        mean = sum(each.seconds for each in plain) / sum(each.steps for each in plain)
        deviation = statistics.stdev(each.seconds / each.steps for each in plain)
        return mean, _STANDARD_ERRORS * deviation / math.sqrt(len(plain) - 1)
