"""Turns SIGTERM, SIGUSR1 or Ctrl-C into a step after which all simulated workers save a checkpoint and exit."""

from __future__ import annotations

import logging
import signal

from geartrain.engines.launch.signals import saving_message

logger = logging.getLogger(__name__)


class SimulatedPreemption:
    """Shared by all ranks. Only one of them runs at a time, so it needs no lock."""

    def __init__(self) -> None:
        self.is_ctrl_c = False
        self.is_requested = False
        self._highest_steps = 0
        self._exit_steps: int | None = None

    def exits_after(self, steps: int) -> bool:
        """Return whether the workers exit after `steps` steps: the first count that none had passed at the signal."""
        if self.is_requested and self._exit_steps is None:
            self._exit_steps = self._highest_steps + 1
        self._highest_steps = max(self._highest_steps, steps)
        return steps == self._exit_steps

    def request_save(self, signum: int) -> bool:
        """Ask the workers to save and exit; see `save_on_signals`."""
        self.is_ctrl_c = signum == signal.SIGINT
        self.is_requested = True
        logger.warning(saving_message(self.is_ctrl_c))
        return True
