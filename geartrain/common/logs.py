"""Shows the package's log on stderr, in a command and in its worker processes.

Python programs configure `logging.getLogger("geartrain")` as they like. Without that, they see only its warnings.
"""

from __future__ import annotations

import logging
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager

from geartrain.common.terminal_text import wrap_text

_VERBOSE_VARIABLE = "GEARTRAIN_VERBOSE"
_VERBOSE_FORMAT = logging.Formatter("%(asctime)s %(process)d %(name)s: %(message)s", "%H:%M:%S")

_package_logger = logging.getLogger("geartrain")


class _StderrHandler(logging.Handler):
    """Writes to the current `sys.stderr`, which progress bars and ranks replace while they run."""

    def emit(self, record: logging.LogRecord) -> None:
        if _VERBOSE_VARIABLE in os.environ:
            text = _VERBOSE_FORMAT.format(record)
        else:
            text = wrap_text(record.getMessage())
        try:
            sys.stderr.write(f"{text}\n")
        except (OSError, ValueError):  # a closed stderr must not stop the watchdog
            self.handleError(record)


class _ScriptHandler(logging.Handler):
    """Marks each message as geartrain's, and keeps it out of the line of a script's progress bar."""

    def emit(self, record: logging.LogRecord) -> None:
        text = f"geartrain: {record.getMessage()}"
        tqdm = sys.modules.get("tqdm")
        try:
            if tqdm is None:
                sys.stderr.write(f"{text}\n")
            else:
                tqdm.tqdm.write(text, file=sys.stderr)
        except (OSError, ValueError):
            self.handleError(record)


_handler = _StderrHandler()


def log_beside_script() -> None:
    """Show warnings, or with `--verbose` all events, among the output of a user's script, or in its own log."""
    if _package_logger.level == logging.NOTSET:  # a script's `basicConfig(level=INFO)` means its own messages
        _package_logger.setLevel(logging.INFO if _VERBOSE_VARIABLE in os.environ else logging.WARNING)
    if not _package_logger.hasHandlers():
        _package_logger.addHandler(_ScriptHandler())
        _package_logger.propagate = False


@contextmanager
def log_to_stderr(verbose: bool) -> Iterator[None]:
    """Show warnings inside this block. With `verbose`, show every message, also those of worker processes."""
    previous_level = _package_logger.level
    previous_propagate = _package_logger.propagate
    if verbose or _VERBOSE_VARIABLE in os.environ:  # as under `geartrain run --verbose`
        os.environ[_VERBOSE_VARIABLE] = "1"
        _install_handler(logging.DEBUG)
    else:
        _install_handler(logging.WARNING)
    try:
        yield
    finally:
        os.environ.pop(_VERBOSE_VARIABLE, None)
        _package_logger.removeHandler(_handler)
        _package_logger.setLevel(previous_level)
        _package_logger.propagate = previous_propagate


def inherit_verbose_logging() -> None:
    """Show every message in this worker process, if the command that started it does."""
    if _VERBOSE_VARIABLE in os.environ:
        _install_handler(logging.DEBUG)


def _install_handler(level: int) -> None:
    _package_logger.addHandler(_handler)
    _package_logger.setLevel(level)
    _package_logger.propagate = False  # a user's file that calls `logging.basicConfig` would show each line twice
