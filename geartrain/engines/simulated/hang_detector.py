"""Ends a simulated run in which the rank whose turn it is has hung: virtual time stands still until it goes on."""

from __future__ import annotations

import sys
import time

from geartrain.common.errors import RankFailed
from geartrain.common.usercode.stack_frames import innermost
from geartrain.engines.launch.watchdog.liveness import Activity, only_reads
from geartrain.engines.simulated.core.scheduler import Activity as Running
from geartrain.engines.simulated.fabric import Fabric

PATIENCE = 6.0
"""Real seconds for which a rank may do nothing; chosen. It is noticed later than in real runs, as ranks share a process
with whoever looks, and so gets less time."""
COMPUTES = 2.0
"""Real seconds of computing after which it may be a loop that waits for a value; chosen."""


class Hangs:
    """Is asked once a second how far the work of a run has come.

    Args:
        fabric: of the run, whose ranks are threads of this process.
    """

    def __init__(self, fabric: Fabric) -> None:
        self._fabric = fabric
        self._activity: Activity | None = None
        self._calls, self._called, self._now = (-1, -1), 0.0, 0.0

    def __call__(self) -> float:
        """When the rank whose turn it is was last at work, in seconds of the monotonic clock."""
        kernel = self._fabric.kernel
        running = kernel.running
        if running is None:
            return time.monotonic()
        if self._activity is None or self._gets_on(running):
            # A rank that gets on is left alone: looking at its variables keeps them alive for a moment, autograd then
            # copies a gradient that it would have taken, and the copy would cost virtual time.
            self._activity = Activity(running.thread)
            return self._activity.since
        self._activity.look()
        idle = time.monotonic() - self._activity.since
        if idle >= PATIENCE:
            does = "been in a loop without progress" if self._activity.loops else "made no progress"
            where = innermost(sys._current_frames().get(running.thread.ident or 0))
            role = self._fabric.placement.role(running.rank)
            kernel.stop(
                RankFailed(
                    f"rank {running.rank} ({role}) has {does} for {idle:.0f} s of real time, and the others wait for it"
                    f"\n      {where}",
                    rank=running.rank,
                    step=running.state.rank.step,
                )
            )
        return self._activity.since

    def _gets_on(self, running: Running) -> bool:
        """Whether a rank has called into the simulated world or computed, if not just a value that it waits for."""
        calls, now = (self._fabric.kernel.switches, running.calls), running.now
        if calls != self._calls:
            self._calls, self._called = calls, time.monotonic()
            self._now = now
            return True
        computes, self._now = now != self._now, now
        return computes and not (time.monotonic() - self._called > COMPUTES and only_reads(running.thread.ident or 0))
