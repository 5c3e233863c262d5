"""A training as a fixed job on a pool: its launcher, and the options that all ranks take from the main node."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

from geartrain.checkpoint.files import list_checkpoints
from geartrain.common.storage import parse_location
from geartrain.pool.environment import FIXED_JOB_VARIABLE
from geartrain.runtime.launch.launch import current_launch, replace_launcher
from geartrain.runtime.launch.rank_process import INSIDE_RANK_ENV_VAR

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


def arguments_of_attempt(arguments: dict[str, Any], checkpoint_dir: str | None) -> dict[str, Any]:
    """Complete a command's arguments from the main node's, so that each attempt continues the last. Call on all ranks.

    Args:
        checkpoint_dir: Where in `out` the command has its checkpoints. None if it can resume without any.
    """

    def decide() -> dict[str, Any]:
        own = {name: arguments[name] for name in _MAIN_NODE_ARGUMENTS}
        if own["out"] is None or not _begun_file().exists():
            return own
        can_resume = checkpoint_dir is None or bool(list_checkpoints(parse_location(own["out"]) / checkpoint_dir))
        return own | {"resume": can_resume, "overwrite": not can_resume}

    return arguments | current_launch().on_rank_zero(decide)


def _begun_file() -> Path:
    from geartrain.pool.fixed.messages import RankAssignment

    assignment = RankAssignment.of_process()
    assert assignment is not None, "this is a fixed job"
    return assignment.invite_file.with_name("output-begun")  # in the launcher's temporary folder
