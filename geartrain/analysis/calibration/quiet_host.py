"""Waiting until strangers leave a host's cores alone.

A core of a virtual machine may be half of a real one: while somebody else's machine computes on the other half,
everything takes up to twice as long, for seconds. Nothing in the machine says so but its own speed:

    heat     = seconds of a small product, on the slowest core / the least seconds on any core so far
    still    = heat below 1.25

A host that is always slow is still: its least seconds are slow, too.
"""

from __future__ import annotations

import os
import statistics
import time

import torch
import torch.distributed as dist

from geartrain.training.core.context import Context

_ROWS, _TIMES = 384, 3  # of the product; chosen, as are the following
_STILL = 1.25
_PAUSE = 0.05  # seconds


class QuietHost:
    """Knows how fast this host can be, and waits until it is. All ranks of a run call it together.

    Args:
        ctx: of a rank, where there are several.
        patience: seconds that all waits may take together.
    """

    def __init__(self, ctx: Context | None = None, patience: float = 20.0) -> None:
        self._ctx, self._patience = ctx, patience
        self._least = float("inf")
        self._factor = torch.ones(_ROWS, _ROWS)
        self.wait()

    def wait(self) -> None:
        """Return when all cores are fast, or when there is no patience left."""
        while True:
            begin = time.perf_counter()
            slowest, fastest = self._cores()
            self._least = min(self._least, fastest)
            if slowest < _STILL * self._least or self._patience <= 0:
                return
            time.sleep(_PAUSE)
            self._patience -= time.perf_counter() - begin

    def _cores(self) -> tuple[float, float]:
        """Seconds of the product on the slowest and on the fastest core."""
        ctx = self._ctx
        if ctx is None or ctx.num_workers == 1:
            seconds = self._product()
            return seconds, seconds
        # More ranks than cores would slow each other down.
        seconds = self._product() if ctx.rank < (os.cpu_count() or 1) else 0.0
        found = torch.tensor([seconds, -seconds or -float("inf"), -self._patience], device=ctx.device)
        dist.all_reduce(found, dist.ReduceOp.MAX, group=ctx.workers)
        slowest, fastest, patience = found.tolist()
        self._patience = -patience  # the same for all, or some would wait for others that do not
        return slowest, -fastest

    def _product(self) -> float:
        taken = []
        for _ in range(_TIMES):
            begin = time.perf_counter()
            torch.mm(self._factor, self._factor)
            taken.append(time.perf_counter() - begin)
        return statistics.median(taken)
