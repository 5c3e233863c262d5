"""A possible cause of a slow step, before a replay has shown what fixing it would gain."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass

from geartrain.analysis.diagnosis.what_if_replay import WhatIfChange
from geartrain.perf.trace.script_timing_events import SourceLine

_MAX_LINES = 3


class TimeByLocation:
    """Seconds spent on one cause, summed by rank and by source line from `(rank, line, seconds)` entries."""

    def __init__(self, entries: Iterable[tuple[int, SourceLine | None, float]]) -> None:
        self.by_rank: dict[int, float] = defaultdict(float)
        self.by_line: dict[SourceLine, float] = defaultdict(float)
        for rank, line, seconds in entries:
            self.by_rank[rank] += seconds
            if line is not None:
                self.by_line[line] += seconds

    def main_lines(self) -> list[SourceLine]:
        """Return the most expensive line, and the next ones if they cost at least a third as much."""
        lines = sorted(self.by_line, key=lambda line: -self.by_line[line])[:_MAX_LINES]
        return [line for line in lines if self.by_line[line] >= self.by_line[lines[0]] / 3]

    def main_ranks(self) -> tuple[int, ...]:
        """Return the ranks that spend at least half as much as the most affected one."""
        largest = max(self.by_rank.values(), default=0.0)
        return tuple(sorted(rank for rank, seconds in self.by_rank.items() if seconds >= largest / 2))


@dataclass(frozen=True)
class CandidateFix:
    """A suspected problem and the change that models its fix. See `SlowStepCause` for the other attributes.

    Attributes:
        fallback: A more drastic fix for the same time, reported instead if this one gains much less.
    """

    kind: str
    title: str
    fix: str
    change: WhatIfChange
    spent: TimeByLocation
    detail: str = ""
    upper_bound: bool = False
    fallback: CandidateFix | None = None
