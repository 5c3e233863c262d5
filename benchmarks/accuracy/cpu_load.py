"""Wait until other tenants stop competing for this node's cores.

A virtual core may be half of a physical one. While another tenant uses the other half, everything takes up to twice as
long, for seconds at a time. Only the node's own speed reveals this:

    slowdown = time of a small matmul / best time so far
    quiet    = slowdown below 1.25

A node that is always slow counts as quiet, because its best time is slow too.
"""

from __future__ import annotations

import statistics
import time

import torch

# for the probe matmul; chosen, as are the following
_PROBE_MATMUL_ROWS = 384
_PROBE_REPEATS = 3
_MAX_SLOWDOWN_OF_IDLE_NODE = 1.25
_POLL_INTERVAL = 0.05  # seconds


class IdleNodeWaiter:
    """Delays benchmarks until other load stops slowing this node's cores.

    Args:
        timeout: Total seconds allowed for all waits.
    """

    def __init__(self, timeout: float = 20.0) -> None:
        self._time_left = timeout
        self._best_time = float("inf")
        self._matrix = torch.ones(_PROBE_MATMUL_ROWS, _PROBE_MATMUL_ROWS)
        self.wait()

    def wait(self) -> None:
        """Block until this core runs at full speed or the timeout is used up."""
        while True:
            begin = time.perf_counter()
            seconds = self._time_matmul()
            self._best_time = min(self._best_time, seconds)
            if seconds < _MAX_SLOWDOWN_OF_IDLE_NODE * self._best_time or self._time_left <= 0:
                return
            time.sleep(_POLL_INTERVAL)
            self._time_left -= time.perf_counter() - begin

    def _time_matmul(self) -> float:
        durations = []
        for _ in range(_PROBE_REPEATS):
            begin = time.perf_counter()
            torch.mm(self._matrix, self._matrix)
            durations.append(time.perf_counter() - begin)
        return statistics.median(durations)
