"""Wait until other tenants stop competing for this node's cores.

A virtual core may be half of a physical one. While another tenant uses the other half, everything takes up to twice as
long, for seconds at a time. Only the node's own speed reveals this:

    slowdown = time of a small matmul on the slowest core / best time on any core so far
    quiet    = slowdown below 1.25

A node that is always slow counts as quiet, because its best time is slow too.
"""

from __future__ import annotations

import os
import statistics
import time

import torch
import torch.distributed as dist

from geartrain.core.context import Context

# for the probe matmul; chosen, as are the following
_PROBE_MATMUL_ROWS = 384
_PROBE_REPEATS = 3
_MAX_SLOWDOWN_OF_IDLE_NODE = 1.25
_POLL_INTERVAL = 0.05  # seconds


class IdleNodeWaiter:
    """Delays benchmarks until other load stops slowing this node's cores. All ranks must call it together.

    Args:
        ctx: This rank's context, if there are several ranks.
        timeout: Total seconds allowed for all waits.
    """

    def __init__(self, ctx: Context | None = None, timeout: float = 20.0) -> None:
        self._ctx = ctx
        self._time_left = timeout
        self._best_time = float("inf")
        self._matrix = torch.ones(_PROBE_MATMUL_ROWS, _PROBE_MATMUL_ROWS)
        self.wait()

    def wait(self) -> None:
        """Block until all cores run at full speed or the timeout is used up."""
        while True:
            begin = time.perf_counter()
            slowest, fastest = self._time_slowest_and_fastest_core()
            self._best_time = min(self._best_time, fastest)
            if slowest < _MAX_SLOWDOWN_OF_IDLE_NODE * self._best_time or self._time_left <= 0:
                return
            time.sleep(_POLL_INTERVAL)
            self._time_left -= time.perf_counter() - begin

    def _time_slowest_and_fastest_core(self) -> tuple[float, float]:
        """Time a small matmul to detect competing load; return its seconds on the slowest and the fastest core."""
        ctx = self._ctx
        if ctx is None or ctx.num_workers == 1:
            seconds = self._time_matmul()
            return seconds, seconds
        # More ranks than cores would slow each other down.
        seconds = self._time_matmul() if ctx.rank < (os.cpu_count() or 1) else 0.0
        extremes = torch.tensor([seconds, -seconds or -float("inf"), -self._time_left], device=ctx.device)
        dist.all_reduce(extremes, dist.ReduceOp.MAX, group=ctx.workers)
        slowest, fastest, timeout = extremes.tolist()
        self._time_left = -timeout  # all ranks must time out together, or some would hang
        return slowest, -fastest

    def _time_matmul(self) -> float:
        durations = []
        for _ in range(_PROBE_REPEATS):
            begin = time.perf_counter()
            torch.mm(self._matrix, self._matrix)
            durations.append(time.perf_counter() - begin)
        return statistics.median(durations)
