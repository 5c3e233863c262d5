"""Union, difference and measurement of sorted, disjoint time intervals."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Sequence
from operator import itemgetter

Interval = tuple[float, float]
"""(begin, end) in seconds."""


def merge_intervals(intervals: Iterable[Interval]) -> list[Interval]:
    """Return the union as sorted, disjoint, nonempty intervals."""
    union: list[Interval] = []
    for begin, end in sorted(intervals):
        if end <= begin:
            continue
        if union and begin <= union[-1][1]:
            if end > union[-1][1]:
                union[-1] = (union[-1][0], end)
        else:
            union.append((begin, end))
    return union


def subtract_intervals(intervals: Sequence[Interval], holes: Sequence[Interval]) -> list[Interval]:
    """Return the parts of `intervals` outside `holes`. Both must be sorted and disjoint."""
    rest: list[Interval] = []
    first = 0
    for begin, end in intervals:
        while first < len(holes) and holes[first][1] <= begin:
            first += 1
        index = first
        while index < len(holes) and holes[index][0] < end:
            if holes[index][0] > begin:
                rest.append((begin, holes[index][0]))
            begin = max(begin, holes[index][1])
            index += 1
        if begin < end:
            rest.append((begin, end))
    return rest


def clip_intervals(intervals: Sequence[Interval], begin: float, end: float) -> list[Interval]:
    """Return the parts of `intervals` between `begin` and `end`. They must be sorted and disjoint."""
    if end <= begin:
        return []
    first = bisect_right(intervals, begin, key=itemgetter(1))
    stop = bisect_left(intervals, end, key=itemgetter(0))
    return [(max(begin, low), min(end, high)) for low, high in intervals[first:stop]]


def covered_seconds(intervals: Sequence[Interval], begin: float, end: float) -> float:
    """Return how much of the time from `begin` to `end` is in `intervals`. They must be sorted and disjoint."""
    seconds = 0.0
    for low, high in clip_intervals(intervals, begin, end):
        seconds += high - low  # `sum` rounds differently since Python 3.12
    return seconds
