"""A training as a fixed job on a pool: its launcher, and the options that all ranks take from the main node."""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

from geartrain.checkpoint.files import list_checkpoints
from geartrain.pool.environment import FIXED_JOB_VARIABLE
from geartrain.runtime.launch.launch import current_launch, replace_launcher
from geartrain.runtime.launch.rank_process import INSIDE_RANK_ENV_VAR
from geartrain.trainer.run.resume import CHECKPOINT_DIR

_MAIN_NODE_ARGUMENTS = ("out", "resume", "overwrite", "device")
"""The other machines get the command without these."""


def is_in_fixed_job() -> bool:
    """Return whether a pool has started this process for a fixed job, which may have only one machine."""
    return FIXED_JOB_VARIABLE in os.environ and INSIDE_RANK_ENV_VAR not in os.environ


def use_pool_as_launcher() -> None:
    """Make `join_launch` meet the other ranks of a fixed job, if this process is one."""
    if is_in_fixed_job() and "RANK" in os.environ:
        from geartrain.pool.fixed.launch import connect_to_pool

        replace_launcher(connect_to_pool)


def note_output_begun() -> None:
    """Tell the job's later attempts that what the output folder now holds is their own. Call on rank 0."""
    if is_in_fixed_job():
        _begun_file().touch()


def restart_arguments(out: Path | None, can_resume: Callable[[Path], bool]) -> dict[str, bool]:
    """Return the `resume` and `overwrite` with which a command continues an earlier attempt, if any. Call on rank 0."""
    if out is None or not _begun_file().exists():
        return {}
    resume = can_resume(out)
    return {"resume": resume, "overwrite": not resume}


def training_arguments(arguments: dict[str, Any]) -> dict[str, Any]:
    """Complete the arguments of `geartrain train` from those of the main node. Call on all ranks."""

    def decide() -> dict[str, Any]:
        own = {name: arguments[name] for name in _MAIN_NODE_ARGUMENTS}
        return own | restart_arguments(own["out"], lambda out: bool(list_checkpoints(out / CHECKPOINT_DIR)))

    launch = current_launch()
    workers = None if launch.is_launched else arguments["workers"]  # it has counted the processes of this machine
    return {**arguments, **launch.on_rank_zero(decide), "workers": workers}


def _begun_file() -> Path:
    from geartrain.pool.fixed.messages import RankAssignment

    assignment = RankAssignment.of_process()
    assert assignment is not None, "this is a fixed job"
    return assignment.invite_file.with_name("output-begun")  # in the launcher's temporary folder
