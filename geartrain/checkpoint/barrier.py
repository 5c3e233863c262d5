"""Barriers between the phases of saving a checkpoint.

They use a shared log instead of collectives, so they add no network traffic and still work after a worker fails.
"""

from __future__ import annotations

import threading
from collections.abc import Sequence
from typing import Any

from geartrain.core.context import Context
from geartrain.core.control_plane import CHECKPOINT_LOG_NAME
from geartrain.core.sync.gatherings import Arrival, Gathering, Gatherings, GatheringsAbandoned

_POLL_SECONDS = 0.01


class CheckpointAbandoned(Exception):
    """A rank will never reach the barrier, because it failed to write its part, was given up or is shutting down."""


class CheckpointBarrier:
    """Tracks which ranks have reached a phase of the checkpoint after a given number of steps.

    Args:
        log_name: The coordination log to use.
        poll: For a thread beside the training. `CoordinationLog.wait` would count as time in which the rank is blocked.
        ranks: The ranks that take part, if not all do.
    """

    def __init__(
        self, ctx: Context, log_name: str = CHECKPOINT_LOG_NAME, *, poll: bool = False, ranks: Sequence[int] = ()
    ) -> None:
        self._ctx = ctx
        self._poll = poll
        self._closed = threading.Event()
        self._coordination_log = ctx.control_plane.open_coordination_log(log_name)
        self._reader = self._coordination_log.summarize(Gatherings, ctx.num_workers, ctx.world_size, tuple(ranks))
        self._gatherings: Gatherings | None = None

    @property
    def live_ranks(self) -> set[int]:
        """The ranks that are not known to be lost."""
        return (self._gatherings or self._reader.read()).live_ranks

    def arrive_and_wait(self, phase: str, steps: int, value: Any = None, *, services: bool = False) -> dict[int, Any]:
        """Wait until all live workers reach this `phase` of saving a checkpoint, and return each rank's JSON `value`.

        `steps` identifies the checkpoint. With `services`, also wait for non-training ranks such as parameter servers.
        """
        return self.gather(phase, steps, value, services=services).values

    def gather(self, phase: str, steps: int, value: Any = None, *, services: bool = False) -> Gathering:
        """Like `arrive_and_wait`, but return the gathering."""
        ctx = self._ctx
        num_ranks = ctx.world_size if services else ctx.num_workers
        self._coordination_log.post(Arrival(phase, steps, num_ranks, ctx.rank, value))
        gatherings = self._gatherings = self._reader.read()
        if ctx.rank not in gatherings.live_ranks:
            raise CheckpointAbandoned
        gathering = gatherings.latest[phase, ctx.rank]
        while gathering.missing:
            if self._closed.is_set() or steps in gatherings.abandoned:
                raise CheckpointAbandoned
            self._wait()
        return gathering

    def abandon(self, steps: int) -> None:
        """Make the ranks that wait for this one in the checkpoint of `steps` raise `CheckpointAbandoned`."""
        self._coordination_log.post(GatheringsAbandoned(steps))

    def close(self) -> None:
        """Make a polling thread stop waiting. May be called from another thread."""
        self._closed.set()

    def wait_for_workers(self, phase: str, after: int) -> int:
        """Block until all workers have reached `phase` at a step later than `after`, and return that step."""
        gatherings = self._gatherings = self._reader.read()
        while True:
            later = [steps for steps in gatherings.attended_by_workers[phase] if steps > after]
            if later:
                return min(later)
            self._wait()

    def _wait(self) -> None:
        if self._poll:
            self._closed.wait(_POLL_SECONDS)
            self._reader.read()
        else:
            self._reader.wait()
