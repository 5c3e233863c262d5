from itertools import pairwise

from hypothesis import given
from hypothesis import strategies as st

from geartrain.core.trace.intervals import covered_seconds, merge_intervals, subtract_intervals

INTERVALS = st.lists(
    st.tuples(st.integers(0, 30), st.integers(0, 30)).map(lambda ends: (min(ends), max(ends))), max_size=8
)


def cells(intervals):
    return {cell for begin, end in intervals for cell in range(begin, end)}


@given(INTERVALS)
def test_merge_gives_disjoint_union(pieces):
    union = merge_intervals(pieces)
    assert cells(union) == cells(pieces)
    assert all(a[1] < b[0] for a, b in pairwise(union))


@given(INTERVALS, INTERVALS)
def test_subtract_gives_set_difference(pieces, holes):
    rest = subtract_intervals(merge_intervals(pieces), merge_intervals(holes))
    assert cells(rest) == cells(pieces) - cells(holes)
    assert rest == sorted(rest)


@given(INTERVALS, INTERVALS)
def test_overlap_is_measured_per_window(pieces, windows):
    frames = merge_intervals(windows)
    expected = [len(cells(pieces) & cells([frame])) for frame in frames]
    assert [covered_seconds(merge_intervals(pieces), *frame) for frame in frames] == expected


def test_adjacent_windows_do_not_double_count():
    windows = [(0.0, 2.0), (2.0, 4.0), (4.0, 5.0)]
    assert [covered_seconds([(1.0, 3.0)], *window) for window in windows] == [1.0, 1.0, 0.0]
