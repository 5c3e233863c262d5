"""Keeps an elastic job from waiting for a node that is slow in the script's code between two epochs.

A script may evaluate on every node. If that takes another node much longer than the main node, it is better that the
job begins the next epoch without it, and that it joins again.
"""

from __future__ import annotations

import math

from geartrain.common.job_record import JobRecord, Report


class EpochPauses:
    """Decides, on a node other than the main one, whether it stands by after an epoch. All times are in seconds."""

    def __init__(self) -> None:
        self._delay = 0.0  # by which this node was later than the main node, after the last epoch that it waited
        self._join_seconds = 0.0  # for which the main node paused when this one last joined
        self._main_step_seconds = 0.0
        self._epoch_gain = 0.0

    def on_commit(self, record: JobRecord, own: Report, main: Report, *, begins_epoch: bool, has_joined: bool) -> None:
        """Record the round of one step. `has_joined` says that this node has loaded the job's state before it."""
        if has_joined and not begins_epoch:
            self._join_seconds = main.pause_seconds
        elif begins_epoch and not has_joined:
            self._delay = own.pause_seconds - main.pause_seconds
        if main.speed is not None:
            self._main_step_seconds = main.samples / main.speed
            self._epoch_gain = own.samples / main.speed * (record.spec.steps_per_epoch or math.inf)

    def standby_steps(self, remaining_steps: int) -> int:
        """Return for how many steps this node should stand by at the end of the current epoch."""
        if self._delay <= self._main_step_seconds:
            return 0
        if min(self._delay, self._join_seconds) > self._epoch_gain:
            return remaining_steps
        return 1 if self._join_seconds < self._delay else 0
