"""What ends a command by an exception: told as one message, with the exit code of its kind."""

from __future__ import annotations

import errno
import sys
from typing import NoReturn

from geartrain.cli.output import complain
from geartrain.common.errors import ConfigurationError, GeartrainError, OutputError, RunError


def leave(error: BaseException) -> NoReturn:
    """Tell what is wrong and end this process; a mistake of geartrain's own is raised again, with its traceback."""
    if isinstance(error, BrokenPipeError):  # whoever reads has seen enough
        sys.exit(1)
    known = error if isinstance(error, GeartrainError) else explained(error)
    if known is None:
        raise error
    complain(known)
    sys.exit(2 if isinstance(known, ConfigurationError) else 1)


def explained(error: BaseException) -> GeartrainError | None:
    """What a user can do something about: a mistake in a file of theirs, a full disk or memory; None for ours."""
    if "geartrain.common.usercode.stack_frames" in sys.modules:  # else nothing of the user's was run
        from geartrain.common.usercode.stack_frames import users_error

        theirs = users_error(error)
        if theirs is not None:
            return theirs
    if isinstance(error, MemoryError) or "can't allocate memory" in str(error):
        return RunError("this machine has too little memory; use a smaller model, a smaller batch or fewer ranks")
    if isinstance(error, OSError):
        where = f" ({error.filename})" if error.filename else ""
        text = f"the system refused: {error.strerror or error}{where}"
        return OutputError(f"{text}\n  free some disk space" if error.errno == errno.ENOSPC else text)
    return None
