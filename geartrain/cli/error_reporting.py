"""Turns an exception that ends a command into one message and an exit code."""

from __future__ import annotations

import errno
import sys
from typing import NoReturn

from geartrain.cli.output import print_error
from geartrain.common.errors import ConfigurationError, GeartrainError, OutputError, RunError


def exit_with_error(error: BaseException) -> NoReturn:
    """Print the error and exit. Bugs in geartrain are re-raised with their traceback."""
    if isinstance(error, BrokenPipeError):  # the reader closed the pipe
        sys.exit(1)
    actionable = error if isinstance(error, GeartrainError) else as_actionable_error(error)
    if actionable is None:
        raise error
    print_error(actionable)
    sys.exit(2 if isinstance(actionable, ConfigurationError) else 1)


def as_actionable_error(error: BaseException) -> GeartrainError | None:
    """Convert an error in user code, or a memory or OS error, to a `GeartrainError`. Return None for others."""
    if "geartrain.common.usercode.stack_frames" in sys.modules:  # otherwise no user code has run
        from geartrain.common.usercode.stack_frames import as_user_error

        user_error = as_user_error(error)
        if user_error is not None:
            return user_error
    if isinstance(error, MemoryError) or "can't allocate memory" in str(error):
        return RunError("this machine has too little memory; use a smaller model, a smaller batch or fewer ranks")
    if isinstance(error, OSError):
        filename_note = f" ({error.filename})" if error.filename else ""
        text = f"the system refused: {error.strerror or error}{filename_note}"
        return OutputError(f"{text}\n  free some disk space" if error.errno == errno.ENOSPC else text)
    return None
