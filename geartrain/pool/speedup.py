"""Measures whether the other machines have made a job faster."""

from __future__ import annotations

import statistics

from geartrain.common.job_record import JobRecord
from geartrain.common.number_format import format_duration
from geartrain.elastic.admission import compute_seconds

_MIN_TIMINGS = 4
_NOISE = 0.05


class SpeedupMeter:
    """Compares the time of the steps in which other nodes took part with the main node's time for a step alone.

    Every pause in those steps counts against the other nodes, even one for an evaluation.
    """

    def __init__(self) -> None:
        self._previous: JobRecord | None = None
        self._names: set[str] = set()
        self._step_seconds_alone: list[float] = []
        self._shared_steps = 0
        self._shared_seconds = 0.0
        self._is_shared = False  # since the previous record

    def update(self, record: JobRecord) -> None:
        """Take the main node's newest record."""
        # A node may have come and gone between two of the records that this meter sees.
        joined = {event.name for event in record.events if event.kind == "joined" and event.node_id != record.main_id}
        has_others = len(record.members) > 1 or bool(record.joining)
        self._is_shared = self._is_shared or has_others or not joined <= self._names
        self._names |= joined | {member.name for member in record.members[1:]}
        previous = self._previous
        if previous is None or previous.main_id != record.main_id:
            self._previous = record
            return
        steps = record.step - previous.step
        if steps <= 0:
            return
        seconds = record.time - previous.time
        if previous.num_commits > 0 and self._is_shared:  # the time before the first commit is that of the start
            self._shared_steps += steps
            self._shared_seconds += seconds
        elif previous.num_commits > 0:
            self._step_seconds_alone.append(seconds / steps)
        self._previous = record
        self._is_shared = has_others

    def describe(self, total_seconds: float) -> str | None:
        """Return the result for a command that has taken `total_seconds`, or None if it has not trained."""
        record = self._previous
        if record is None or record.num_commits == 0:
            return None
        name = record.main.name
        if not self._names:
            return f"{name} trained alone; no other machine took part"
        if self._shared_steps == 0:
            return f"{name} took nearly all steps alone"

        def seconds_alone(step_seconds: float) -> float:
            return total_seconds - self._shared_seconds + self._shared_steps * step_seconds

        is_timed = len(self._step_seconds_alone) >= _MIN_TIMINGS
        if is_timed:
            # A gain must hold even against the main node's faster steps, and a loss against its usual ones.
            fast, usual, _ = map(seconds_alone, statistics.quantiles(self._step_seconds_alone, method="inclusive"))
        elif (predicted := compute_seconds(record, [record.main])) is not None:  # which flatters the other machines
            fast = seconds_alone(predicted)
            usual = fast
        else:
            return f"{name} never trained alone, so the speedup is unknown"
        took = format_duration(total_seconds)
        if usual < (1 - _NOISE) * total_seconds:
            return f"slower than {name} alone ({took} instead of {format_duration(usual)})"
        if fast < (1 + _NOISE) * total_seconds:
            return f"not clearly faster than {name} alone ({took})"
        speedup = f"{fast / total_seconds:.1f} times as fast as {name} alone"
        if not is_timed:
            return f"at most {speedup} (estimated; {took})"
        return f"{speedup} ({took} instead of {format_duration(fast)})"
