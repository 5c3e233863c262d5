"""Union, difference and measurement of sorted, disjoint time intervals.

Sums run in time order and restart for each window, so an empty window measures exactly 0.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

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


def overlap_per_window(intervals: Sequence[Interval], windows: Sequence[Interval]) -> list[float]:
    """Return how many seconds of each time window `intervals` cover. Both lists must be sorted and non-overlapping."""
    lengths: list[float] = []
    first = 0
    for begin, end in windows:
        while first < len(intervals) and intervals[first][1] <= begin:
            first += 1
        length = 0.0
        index = first
        while index < len(intervals) and intervals[index][0] < end:
            length += min(intervals[index][1], end) - max(intervals[index][0], begin)
            index += 1
        lengths.append(length)
    return lengths
