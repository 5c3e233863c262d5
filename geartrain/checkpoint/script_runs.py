"""The folders and files in which a user's loop is checkpointed.

PARENT/run-3/step-00000020/             the first worker's checkpoint; see `files.py`
PARENT/run-3/worker-1/step-00000020/    that of another worker
PARENT/run-3/stopped-early-00000020     see `finished_runs.py`

Every start of a script has its own run folder, unless it resumes one. Workers commit their checkpoints separately, so
that each can save after another has crashed.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

from geartrain.checkpoint.files import (
    begin_checkpoint,
    checkpoint_path,
    commit_checkpoint,
    folder_checksums,
    list_checkpoints,
    rank_folder,
    remove_checkpoint,
)
from geartrain.checkpoint.finished_runs import RUN_PREFIX
from geartrain.checkpoint.serialization import STATE_FILE, TENSOR_FILE, write_state
from geartrain.common.errors import GeartrainError, TaskError
from geartrain.common.output_files import lock_folder, make_folder, wrap_write_errors
from geartrain.common.storage import wrap_read_errors
from geartrain.common.stored_formats import CHECKPOINT
from geartrain.core.trace.run_files import checksummed_json


def run_folder(parent: Path, number: int) -> Path:
    """Return the folder of a script's run. Runs are numbered from 1."""
    return parent / f"{RUN_PREFIX}{number}"


def worker_folder(run: Path, rank: int) -> Path:
    """Return the folder with one worker's checkpoints."""
    return run if rank == 0 else run / f"worker-{rank}"


def list_runs(parent: Path) -> list[int]:
    """Return the numbers of the runs in `parent`, oldest first."""
    with wrap_read_errors(parent):
        names = [path.name.removeprefix(RUN_PREFIX) for path in parent.glob(f"{RUN_PREFIX}*")]
    return sorted(int(name) for name in names if name.isdecimal())


def lock_run(parent: Path, stack: ExitStack, *, resume: bool) -> int:
    """Lock the folder of the last run, or else one without checkpoints, until `stack` closes. Return its number.

    Raises:
        TaskError: If the folder cannot be written, or if the run to resume is still going on.
    """
    number = max(list_runs(parent), default=1)
    while True:
        folder = run_folder(parent, number)
        if resume or not list_checkpoints(folder):
            make_folder(folder)
            try:
                stack.enter_context(lock_folder(folder))
                return number
            except TaskError:  # another start of the script has it
                if resume:
                    raise
        number += 1


def write_checkpoint(folder: Path, steps: int, state: Mapping[str, Any], run: Mapping[str, Any]) -> Path:
    """Save one worker's `state` after `steps` steps, and return the checkpoint. See `CheckpointMetadata` for `run`.

    Raises:
        OutputError: If it cannot be written. It then takes no space, and the earlier ones are unchanged.
        ConfigurationError: If the state is not plain data.
    """
    checkpoint = checkpoint_path(folder, steps)
    state_folder = rank_folder(checkpoint, 0)
    try:
        with wrap_write_errors(checkpoint):
            begin_checkpoint(checkpoint, [state_folder / STATE_FILE, state_folder / TENSOR_FILE])
            write_state(state_folder, state)
            metadata = {
                "step": steps,
                "run": dict(run),
                "layout_independent": False,
                "num_workers": 1,
                "num_services": 0,
                "time": 0.0,
                "resume_count": 0,
                "ranks": [0],
                "state_checksums": folder_checksums(state_folder, checkpoint),
                "log_checksums": {},
            }
            commit_checkpoint(checkpoint, checksummed_json(CHECKPOINT.stamp(metadata)))
    except GeartrainError:
        with suppress(OSError):
            remove_checkpoint(checkpoint)
        raise
    return checkpoint
