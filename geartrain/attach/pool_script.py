"""What differs for a script that `geartrain run` or `geartrain join` has started.

Only its first training is a job. Another machine could reach a second one only by running the code in between, which
may save or upload. The end file of `script_environment` has one line for each finished training. Once it
exists, even empty, the job is over for the other machines.
"""

from __future__ import annotations

import logging
import os
import sys
import time
import traceback
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, NoReturn

from geartrain.common.errors import GeartrainError
from geartrain.common.logs import log_beside_script
from geartrain.elastic.join import JOIN_VARIABLE, is_main_by_default
from geartrain.pool.environment import END_FILE_VARIABLE

if TYPE_CHECKING:
    from geartrain.core.context import Context

logger = logging.getLogger(__name__)

_SECONDS_UNTIL_STOPPED = 5.0

_num_trainings = 0  # a worker may begin the next one before the first worker has written the file
_has_noted_training_alone = False


def _end_file() -> Path | None:
    path = os.environ.get(END_FILE_VARIABLE)
    return Path(path) if path else None


def is_started_by_join() -> bool:
    """Return whether this script only helps the main node of a pool."""
    return _end_file() is not None and bool(os.environ.get(JOIN_VARIABLE)) and not is_main_by_default()


def num_finished_trainings() -> int:
    """Return how many trainings the main node's command has finished, in any of its processes."""
    path = _end_file()
    if path is None or not path.exists() or is_started_by_join():
        return _num_trainings
    return max(_num_trainings, path.read_text().count("\n"))


def is_first_training() -> bool:
    """Return whether the environment names a job, and the script has not finished a training yet."""
    return bool(os.environ.get(JOIN_VARIABLE)) and num_finished_trainings() == 0


def is_left_alone() -> bool:
    """Return whether the main node runs that training without other machines; see `alone.py`."""
    path = _end_file()
    return is_first_training() and path is not None and path.exists() and not is_started_by_join()


def has_open_job() -> bool:
    """Return whether this script's next training belongs to a job."""
    return is_first_training() and not is_left_alone()


def count_training(*, is_first_process: bool) -> bool:
    """Note that a training has finished. Return False if no pool has started this script."""
    global _num_trainings
    path = _end_file()
    if path is None:
        return False
    _num_trainings += 1
    if is_first_process:
        with path.open("a") as file:
            file.write("finished\n")
    return True


def begin_training(*, is_first_process: bool) -> None:
    """Set up the log of a pool's script, note its seed, and say once if a training comes after the job."""
    global _has_noted_training_alone
    if _end_file() is not None:
        log_beside_script()
        if is_first_process and not is_started_by_join() and num_finished_trainings() == 0:
            _note_seed()
    if num_finished_trainings() > 0 and is_first_process and not _has_noted_training_alone:
        _has_noted_training_alone = True
        logger.warning("Other machines help only with a script's first training, so this one runs here alone")


def _note_seed() -> None:
    from geartrain.pool.run_record import RecordFile  # a script that no pool has started need not import the pool

    with suppress(GeartrainError):  # the launcher has said so if the record cannot be written
        RecordFile.of_script().note_training(os.path.basename(sys.argv[0]))


def end_training(ctx: Context, error: BaseException | None, *, is_finished: bool) -> None:
    """Call when a loop has left its job. A script that only helps ends here, and any other goes on alone."""
    if is_started_by_join() and not hasattr(sys, "last_value"):  # otherwise the script is already over
        end_helper_script(error, is_finished=is_finished, is_first_process=ctx.rank == 0)
    if is_finished and ctx.elastic is not None and count_training(is_first_process=ctx.rank == 0):
        ctx.elastic = None


def end_helper_script(error: BaseException | None, *, is_finished: bool, is_first_process: bool) -> NoReturn:
    """Exit the process. An exception would run the script's `finally` blocks, which may save or upload."""
    code = 0 if is_finished else 1
    if isinstance(error, SystemExit) and not isinstance(error.code, str):
        code = error.code or 0
    elif error is not None:
        code = 1
        traceback.print_exception(error)
    sys.stdout.flush()
    sys.stderr.flush()
    if code == 0:
        count_training(is_first_process=is_first_process)
        time.sleep(_SECONDS_UNTIL_STOPPED)  # `join` now stops any parent process too
    os._exit(code)
