"""Notices collectives that match in kind and size, but not in the program: ranks that are in different steps.

A rank that leaves out one backward (a batch without valid samples) meets the others one step apart from then on. On
real machines gradients of different steps are averaged, and nothing fails until the run ends. Three things tell:

    steps      how often each rank's optimizers have stepped when it enters
    counters   a whole number of the program (a loop's counter) that changes and was the same on all ranks differs
    lines      a call that used to meet itself on the other ranks meets another call that used to, too
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from geartrain.common.usercode.stack_frames import Place, place_text
from geartrain.engines.simulated.fabric import ranks_text

MOST = 3
"""How many different findings are told."""


@dataclass(frozen=True, slots=True)
class Origin:
    """Where a rank calls for a collective.

    Attributes:
        steps: how often its optimizers have stepped.
        place: the calls of its program, innermost last.
        counters: whole numbers that its program knows there, by name.
        joined: whether PyTorch's `Join` calls for a rank that has run out of data.
    """

    steps: int
    place: tuple[Place, ...]
    counters: Mapping[str, int] = field(default_factory=dict)
    joined: bool = False

    @property
    def line(self) -> tuple[str, int]:
        """File and line of the innermost call."""
        return self.place[-1][:2] if self.place else ("", 0)


class Alignment:
    """Compares where ranks come from that meet in a collective."""

    def __init__(self) -> None:
        self._open: dict[tuple[object, int], tuple[str, dict[int, Origin]]] = {}
        self._found: Counter[str] = Counter()
        self._at_home: set[tuple[str, int]] = set()  # lines that have met themselves on all ranks
        self._ahead: dict[tuple[int, ...], dict[int, int]] = {}  # ranks -> how many steps each was ahead last
        self._last: dict[
            tuple[object, ...], dict[str, int]
        ] = {}  # group and line -> numbers that have been the same on all ranks
        self._counting: dict[tuple[object, ...], set[str]] = {}  # group and line -> those of them that have changed

    def enter(self, group: object, size: int, sequence: int, what: str, rank: int, origin: Origin) -> None:
        """A rank enters a collective of a group with `size` ranks; `what` names it, e.g. "all_reduce #3 of group 0"."""
        _, origins = self._open.setdefault((group, sequence), (what, {}))
        origins[rank] = origin
        if len(origins) == size:
            del self._open[group, sequence]
            self._compare(group, what, origins)

    def findings(self) -> list[str]:
        """What was noticed, in the order in which it was."""
        found = list(self._found.items())[:MOST]
        return [text if count == 1 else f"{text}; seen {count} times" for text, count in found]

    def _compare(self, group: object, what: str, origins: Mapping[int, Origin]) -> None:
        lines = {origin.line for origin in origins.values()}
        least = min(origin.steps for origin in origins.values())
        ahead = {rank: origin.steps - least for rank, origin in origins.items()}
        before = self._ahead.get(tuple(sorted(origins)), {})
        self._ahead[tuple(sorted(origins))] = ahead
        if any(origin.joined for origin in origins.values()):
            return
        if any(ahead.values()) and ahead != before:
            self._note("steps", what, origins)
        elif len(lines) == 1:
            self._at_home.update(lines)
            name = self._apart((group, *next(iter(lines))), [origin.counters for origin in origins.values()])
            if name:
                self._note("steps", what, origins, name)
        elif lines <= self._at_home:
            self._note("lines", what, origins)

    def _apart(self, line: tuple[object, ...], counters: Sequence[Mapping[str, int]]) -> str:
        """The name of a counter that ranks on this line used to agree on, and do not now; empty where there is none."""
        same = {name: value for name, value in counters[0].items() if all(c.get(name) == value for c in counters)}
        before, counting = self._last.get(line), self._counting.setdefault(line, set())
        if before is not None:
            apart = next((name for name in counting if name not in same and name in counters[0]), "")
            if apart:
                return apart
            counting.update(name for name, value in same.items() if before.get(name, value) != value)
            same = {name: value for name, value in same.items() if name in before}
        self._last[line] = same
        return ""

    def _note(self, kind: str, what: str, origins: Mapping[int, Origin], counter: str = "") -> None:
        known = next((text for text in self._found if text.startswith(_BEGINNINGS[kind])), None)
        if known is not None:
            self._found[known] += 1
            return
        groups: dict[str, list[int]] = {}
        for rank, origin in sorted(origins.items()):
            groups.setdefault(_origin_text(origin, counter), []).append(rank)
        told = "\n".join(f"  {ranks_text(ranks)}  {text}" for text, ranks in groups.items())
        self._found[f"{_BEGINNINGS[kind]} {what}\n{told}\n  likely:  {_CAUSES[kind]}"] += 1


def _origin_text(origin: Origin, counter: str) -> str:
    where = f"{counter} = {origin.counters[counter]}" if counter else f"after {origin.steps} optimizer steps"
    return f"{where}\n      {place_text(origin.place[-1])}" if origin.place else where


_BEGINNINGS = {
    "steps": "ranks were in different steps when they met in",
    "lines": "ranks came from different calls of the program when they met in",
}
_CAUSES = {
    "steps": "one rank skipped a backward or a step (an empty batch, a `continue`), so gradients of different steps "
    "are averaged from here on",
    "lines": "one rank skipped a call that the others made, and the next call has the same size",
}


def findings_text(findings: Sequence[str]) -> str:
    """Findings as lines under what else is told."""
    return "".join("\n  noticed before:  " + finding.replace("\n", "\n  ") for finding in findings)
