"""When to try again after a checkpoint has failed, as on a full disk."""

from __future__ import annotations

import logging
import math
import time

from geartrain.common.units import format_time

logger = logging.getLogger(__name__)

_FIRST_DELAY_SECONDS = 10.0
_MAX_DELAY_SECONDS = 600.0


class CheckpointRetry:
    """Warns of each failure, and doubles the delay until the next attempt, since each one pauses the training."""

    def __init__(self) -> None:
        self._delay = _FIRST_DELAY_SECONDS
        self._due_time = math.inf

    def note_failure(self, error: Exception) -> None:
        """Log `error`, and schedule the next attempt."""
        logger.warning("No checkpoint was saved; trying again in %s: %s", format_time(self._delay), error)
        self._due_time = time.monotonic() + self._delay
        self._delay = min(2 * self._delay, _MAX_DELAY_SECONDS)

    def take_due(self) -> bool:
        """Return whether to try again now. This is true once for each failure."""
        if time.monotonic() < self._due_time:
            return False
        self._due_time = math.inf
        return True
