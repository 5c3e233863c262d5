"""Records SIGTERM, SIGUSR1 or Ctrl-C, so that the next simulated worker to end a step posts the request."""

from __future__ import annotations

import logging
import signal

from geartrain.runtime.launch.signals import stopping_message

logger = logging.getLogger(__name__)


class SimulatedPreemption:
    """Shared by all ranks. Only one of them runs at a time, so it needs no lock."""

    def __init__(self) -> None:
        self.is_ctrl_c = False
        self.is_requested = False

    def request_save(self, signum: int) -> bool:
        """Ask the workers to save and exit; see `save_on_signals`."""
        self.is_ctrl_c = signum == signal.SIGINT
        self.is_requested = True
        logger.warning(stopping_message(self.is_ctrl_c))
        return True
