"""The timeout of a run, on every engine.

Steps, finished operations and bytes in motion are progress. Nothing can tell other slow work from a hang, so we do not
try. After a quiet spell, the user learns where each rank is. At the timeout, the run is aborted.
"""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Callable
from datetime import timedelta

from geartrain.common.errors import ConfigurationError
from geartrain.common.options import Option
from geartrain.common.units import parse_time
from geartrain.common.usercode.thread_stacks import thread_stacks

logger = logging.getLogger(__name__)

DEFAULT_TIMEOUT = 600.0
"""Seconds without progress after which a run is aborted. It equals PyTorch's timeout for NCCL."""
QUIET_SECONDS = 30.0
"""Seconds without progress after which the ranks' locations are logged; at most half of the timeout."""
SILENCE_SECONDS = 20.0
"""Seconds without a heartbeat after which a rank counts as lost. That leaves 10 s to end the job within 30."""
GROUP_TIMEOUT = timedelta(days=365)
"""The timeout of a run's process groups. They cannot tell a slow transfer from a hang, so a watchdog decides."""
POLL_SECONDS = 0.5
"""Seconds between two looks at a run's progress."""

_MIN_TIMEOUT = 4 * POLL_SECONDS
_MAX_POLL_GAP = 4 * POLL_SECONDS
_DEBUGGER_FILES = ("bdb.py", "pdb.py", "pydevd.py")


def parse_timeout(text: str | None) -> float:
    """Parse a duration such as "5 min" into seconds. None gives `DEFAULT_TIMEOUT`."""
    if text is None:
        return DEFAULT_TIMEOUT
    seconds = parse_time(text)
    if seconds < _MIN_TIMEOUT:
        raise ConfigurationError(
            f"a timeout of {text} is too short: ranks report their progress twice a second; give at least "
            f'"{_MIN_TIMEOUT:g} s"'
        )
    return seconds


def timeout_advice() -> str:
    """Return the last line of the error of a run that has timed out."""
    return f"  change:  if the run is only slow, raise {Option('timeout')}"


class Deadline:
    """Measures for how long a run has made no progress.

    Args:
        timeout: Seconds without progress after which the deadline expires.
        describe_ranks: Returns indented lines that say where the ranks are.
    """

    def __init__(self, timeout: float, describe_ranks: Callable[[], str]) -> None:
        self._timeout = timeout
        self._describe_ranks = describe_ranks
        self._progress: object = None
        self._last_poll = time.monotonic()
        self._quiet_seconds = 0.0
        self._report_after = min(QUIET_SECONDS, timeout / 2)
        self._has_reported = False

    def poll(self, progress: object) -> bool:
        """Return whether the deadline has expired. Call every `POLL_SECONDS` with a value that progress changes."""
        now = time.monotonic()
        self._quiet_seconds += min(now - self._last_poll, _MAX_POLL_GAP)  # time spent suspended by Ctrl-Z is left out
        self._last_poll = now
        if self._quiet_seconds >= self._report_after and _is_in_debugger():
            self._quiet_seconds = 0.0
        if progress != self._progress:
            self._progress = progress
            if self._has_reported:  # so that a run whose every step is slow does not report each one
                self._report_after = min(2 * self._quiet_seconds, self._timeout / 2)
            self._quiet_seconds = 0.0
            self._has_reported = False
        if self._quiet_seconds >= self._report_after and not self._has_reported:
            self._has_reported = True
            logger.warning(
                "no progress for %.0f s; waiting for up to %g s (%s)\n%s",
                self._quiet_seconds,
                self._timeout,
                Option("timeout"),
                self._describe_ranks(),
            )
        return self._quiet_seconds >= self._timeout


def _is_in_debugger() -> bool:
    """Return whether a thread of this process is in a debugger, where the user may take any time."""
    filenames = {filename for stack in thread_stacks().values() for filename, _, _ in stack}
    return any(os.path.basename(filename) in _DEBUGGER_FILES for filename in filenames)
