"""Lets a node stop between two steps after SIGTERM or Ctrl-C."""

from __future__ import annotations

import logging
import os
import signal
import threading
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

from geartrain.core.elastic import ElasticNode

logger = logging.getLogger(__name__)


class StopSignals:
    """Handles both signals until `close`, if it is created in the main thread.

    Args:
        is_in_step: Returns whether an interruption now would leave the loop's state incomplete.
    """

    def __init__(self, node: ElasticNode, is_in_step: Callable[[], bool]) -> None:
        self._node = node
        self._is_in_step = is_in_step
        self._process = os.getpid()
        self._previous_sigterm = signal.getsignal(signal.SIGTERM)
        self.has_sigterm = False
        self.has_ctrl_c = False
        self._is_interrupt_pending = False
        self._restore = ExitStack()
        if threading.current_thread() is not threading.main_thread():
            return
        signal.signal(signal.SIGTERM, self._on_sigterm)
        self._restore.callback(signal.signal, signal.SIGTERM, self._previous_sigterm or signal.SIG_DFL)
        # The main node's state must be whole. Another node only leaves.
        if node.is_main and signal.getsignal(signal.SIGINT) is signal.default_int_handler:
            signal.signal(signal.SIGINT, self._on_ctrl_c)
            self._restore.callback(signal.signal, signal.SIGINT, signal.default_int_handler)

    def _on_sigterm(self, signum: int, frame: Any) -> None:
        self.has_sigterm = True
        self._node.leave()
        if callable(self._previous_sigterm):
            self._previous_sigterm(signum, frame)

    def _on_ctrl_c(self, signum: int, frame: Any) -> None:
        self.has_ctrl_c = True
        # A loader's processes inherit this handler.
        if self._is_interrupt_pending or not self._is_in_step() or os.getpid() != self._process:
            self._is_interrupt_pending = False
            raise KeyboardInterrupt
        self._is_interrupt_pending = True
        logger.warning("Stopping after this step. Press Ctrl-C again to stop now.")

    def raise_pending_interrupt(self) -> None:
        """Call at the end of each step."""
        if self._is_interrupt_pending:
            self._is_interrupt_pending = False
            raise KeyboardInterrupt

    def close(self) -> None:
        """Restore the previous handlers."""
        self._restore.close()
