"""Decides for how long the main node keeps a node out of the job."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass

SECONDS_BEFORE_STANDBY = 5.0
"""A node stays a member for this long without a share, since a few slow steps may be chance."""

FIRST_STANDBY_STEPS = 50
"""A node that was too slow for a share is tried again after this many steps. The wait doubles each time."""

STANDBY_PER_PAUSE = 50
"""It also waits this many times as long as its return will delay the job, which limits that cost to 2 %."""

FIRST_BACKOFF_SECONDS = 30.0
"""A late node may rejoin after this long. That doubles each time too, up to a limit."""

_MAX_BACKOFF_SECONDS = 1800.0


@dataclass
class _NodeHistory:
    times_slow: int = 0
    times_late: int = 0
    pause_seconds: float = 0.0
    idle_since: float | None = None
    return_step: int = 0
    return_time: float = 0.0


class StandbySchedule:
    """Remembers each node by its ID. All times are in seconds on one clock."""

    def __init__(self) -> None:
        self._nodes = defaultdict[str, _NodeHistory](_NodeHistory)
        self._last_trial_time = 0.0

    def note_pause(self, node_id: str, seconds: float) -> None:
        """Record for how long the members have paused for a node that has now joined."""
        self._nodes[node_id].pause_seconds = seconds

    def note_share(self, node_id: str, has_share: bool, now: float) -> bool:
        """Record a commit, and return whether the member has been without a share for long enough to stand by."""
        history = self._nodes[node_id]
        if has_share:
            history.idle_since = None
            return False
        if history.idle_since is None:
            history.idle_since = now
        return now - history.idle_since >= SECONDS_BEFORE_STANDBY

    def add_slow(self, node_id: str, step: int, now: float) -> None:
        """Begin the standby of a node that is too slow for a share."""
        history = self._nodes[node_id]
        history.return_step = step + FIRST_STANDBY_STEPS * 2**history.times_slow
        history.return_time = now + STANDBY_PER_PAUSE * history.pause_seconds
        history.times_slow += 1
        history.idle_since = None

    def add_unhelpful(self, node_id: str, trial_seconds: float, now: float) -> None:
        """Begin the standby of a node without which the job is faster. Trying it again will cost `trial_seconds`.

        Such nodes return one after the other. Their costs then do not add up, and each is judged by itself.
        """
        history = self._nodes[node_id]
        wait = STANDBY_PER_PAUSE * (trial_seconds + history.pause_seconds) * 2**history.times_slow
        self._last_trial_time = max(now, self._last_trial_time) + wait
        history.return_step = 0
        history.return_time = self._last_trial_time
        history.times_slow += 1

    def add_requested(self, node_id: str, return_step: int) -> None:
        """Begin the standby of a node that has asked for it."""
        history = self._nodes[node_id]
        history.return_step = return_step
        history.return_time = 0.0

    def add_late(self, node_id: str, now: float) -> None:
        """Begin the backoff of a node that has missed a deadline."""
        history = self._nodes[node_id]
        history.return_step = 0
        history.return_time = now + min(FIRST_BACKOFF_SECONDS * 2**history.times_late, _MAX_BACKOFF_SECONDS)
        history.times_late += 1

    def was_late(self, node_id: str) -> bool:
        """Return whether the node has ever missed a deadline."""
        return self._nodes[node_id].times_late > 0

    def is_over(self, node_id: str, step: int, now: float) -> bool:
        """Return whether the node may join again."""
        history = self._nodes[node_id]
        return step >= history.return_step and now >= history.return_time
