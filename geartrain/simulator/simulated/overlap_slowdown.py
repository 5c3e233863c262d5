"""Compute time that a simulated GPU loses to communication kernels that run beside it."""

from __future__ import annotations

from bisect import bisect_left
from operator import itemgetter

from geartrain.core.trace.intervals import Interval, merge_intervals, subtract_intervals


class OverlapSlowdown:
    """Tracks how long a rank's compute overlapped with communication, and estimates the resulting slowdown.

    Analytical predictions add this delay to the step. To match them, the simulator also adds it after the transfers,
    instead of stretching the kernels that they overlap. All times are virtual seconds.

    Args:
        factor: Compute seconds lost per second of overlapped communication.
    """

    def __init__(self, factor: float = 0.0) -> None:
        self.factor = factor
        self._transfers: list[Interval] = []
        self._stalls: list[Interval] = []
        self._excluded: list[Interval] = []  # earlier stalls and transfers, sorted and disjoint

    def record_transfer(self, begin: float, end: float) -> None:
        """Record a completed collective or message of this rank."""
        if self.factor:
            self._transfers.append((begin, end))

    def record_stall(self, begin: float, end: float) -> None:
        """Record an interval in which this rank did not compute."""
        if self.factor:
            self._stalls.append((begin, end))

    def pop_compute_delay(self) -> float:
        """Return the compute seconds lost to overlapping communication since the last call."""
        if not self._transfers:
            return 0.0
        earliest = min(begin for begin, _ in self._transfers + self._stalls)
        first = bisect_left(self._excluded, earliest, key=itemgetter(1))
        excluded = merge_intervals(self._excluded[first:] + self._stalls)
        overlapped = subtract_intervals(merge_intervals(self._transfers), excluded)
        self._excluded[first:] = merge_intervals(excluded + overlapped)
        self._transfers.clear()
        self._stalls.clear()
        return self.factor * sum(end - begin for begin, end in overlapped)
