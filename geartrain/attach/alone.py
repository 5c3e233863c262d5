"""Lets the main node of `geartrain run` train alone, where an error would end a script that works under `python`.

It says why in one line, and creates the end file of `script_environment`. The launcher then ends its offer, so the
other machines stop their copies and wait for the next job. Within a loop's steps, `fallback.py` does the rest.
"""

from __future__ import annotations

import logging
import os
from contextlib import suppress
from pathlib import Path

import torch

from geartrain.attach.pool_script import end_helper_script, has_open_job, is_started_by_join
from geartrain.common.errors import GeartrainError, describe_error
from geartrain.common.logs import log_beside_script
from geartrain.pool.environment import END_FILE_VARIABLE, may_train_alone

logger = logging.getLogger(__name__)


def continue_alone(error: Exception) -> None:
    """Call before the first step. Raises `error` unless the script may go on without other machines."""
    if not may_train_alone():
        raise error
    say_why_alone(error)
    release_other_machines()


def refuse_sharing(error: GeartrainError) -> None:
    """Like `continue_alone`, for a reason that lies in the script. Its other copies end without a failure."""
    if is_started_by_join():
        logger.warning("This machine cannot help: %s", error)
        end_helper_script(None, is_finished=True, is_first_process=True)
    continue_alone(error)


def say_why_alone(error: Exception, step: int = 0) -> None:
    """Give the reason and the remedy, unless the script is already alone. `step` counts the completed steps."""
    if not has_open_job() or os.environ.get("LOCAL_RANK", "0") != "0":
        return
    log_beside_script()
    if isinstance(error, GeartrainError):
        reason, *remedies = (line.strip().rstrip(".;") for line in str(error).splitlines() or [""])
        remedy = "; ".join(remedies) and f". To let other machines help, {'; '.join(remedies)}"
    elif isinstance(error, MemoryError | torch.OutOfMemoryError):
        reason = "there is no memory for geartrain's buffers"
        remedy = ". To let other machines help, use smaller batches with more accumulation"
    else:
        reason = f"geartrain has failed ({describe_error(error)})"
        remedy = ". Please report this"
    logger.debug("The error was", exc_info=error)
    logger.warning("Training alone%s, because %s%s", f" from step {step + 1} on" if step else "", reason, remedy)


def release_other_machines() -> None:
    """End the job for them."""
    with suppress(OSError):  # they then stop with the script
        Path(os.environ[END_FILE_VARIABLE]).touch()
