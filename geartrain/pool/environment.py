"""The environment with which `geartrain run` and `geartrain join` start a script. It does not import PyTorch."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path
from typing import TypeVar

from geartrain.common.errors import StrategyError

RESUME_VARIABLE = "GEARTRAIN_RESUME"
"""The environment variable that resumes a script: 1, 0, or the path of what to resume."""

RUN_VARIABLE = "GEARTRAIN_RUN"
"""The internal environment variable that leads a script to the record of its `geartrain run`; see `RecordFile`."""

STRATEGY_VARIABLE = "GEARTRAIN_STRATEGY"
"""The environment variable with the strategy that replaces `auto` in a user's script."""

END_FILE_VARIABLE = "GEARTRAIN_END_FILE"
"""The environment variable with the `end_file` of `script_environment`."""

ALONE_VARIABLE = "GEARTRAIN_MAY_TRAIN_ALONE"
"""The internal environment variable that `geartrain run` sets for its own script, unless the user needs more nodes."""

SEED_VARIABLE = "GEARTRAIN_SEED"
"""The internal environment variable with a job's seed, a colon, and the folder that counts its interpreters."""

CARD_VARIABLE = "GEARTRAIN_CARD"
"""The internal environment variable with a node's only GPU, which replaces any that its script picks."""

CARD_USE_VARIABLE = "GEARTRAIN_CARD_USE"
"""The internal environment variable that asks a script which GPUs it uses; see `card_use_variables`."""

FIXED_JOB_VARIABLE = "GEARTRAIN_FIXED_JOB"
"""The internal environment variable with the `RankAssignment` of a process in a fixed job."""

NEEDS_FIXED_JOB_CODE = 76
"""The exit code with which `geartrain train` tells its launcher that the training cannot be an elastic job."""

_Strategy = TypeVar("_Strategy")

_STARTUP_FOLDER = Path(__file__).parents[1] / "integrations" / "startup"


def script_environment(
    environment: Mapping[str, str], *, end_file: Path | None, strategy: str | None
) -> dict[str, str]:
    """Return the variables that make an unchanged script, and every interpreter that it starts, train as a node.

    Args:
        environment: The variables that the script gets otherwise.
        end_file: A new path in an existing folder, which the script creates when the job's training has ended. On the
            main node, later trainings run alone. On another node, the script then waits a few seconds for the caller
            to stop all its processes, so that a parent process does not go on to save or upload. None in a fixed job.
        strategy: The strategy that replaces `auto`, or None.
    """
    folders = [str(_STARTUP_FOLDER)]
    if environment.get("PYTHONPATH"):
        folders.append(environment["PYTHONPATH"])
    variables = {"PYTHONPATH": os.pathsep.join(folders)}
    if end_file is not None:
        variables[END_FILE_VARIABLE] = str(end_file.absolute())
    if strategy is not None:
        variables[STRATEGY_VARIABLE] = strategy
    return variables


def script_seed() -> int | None:
    """Return the seed with which a pool has started this script, if one has."""
    seed, _, folder = os.environ.get(SEED_VARIABLE, "").partition(":")
    return int(seed) if folder else None


def is_started_by_pool() -> bool:
    """Return whether `geartrain run` or `geartrain join` has started this process."""
    return bool(os.environ.get(END_FILE_VARIABLE))


def may_train_alone() -> bool:
    """Return whether this script should go on alone if its work cannot be shared; see `attach/alone.py`."""
    return is_started_by_pool() and os.environ.get(ALONE_VARIABLE) == "1"


def resume_setting() -> bool | str:
    """Return whether `RESUME_VARIABLE` asks to resume, or the path that it names."""
    text = os.environ.get(RESUME_VARIABLE, "")
    return {"": False, "0": False, "1": True}.get(text, text)


def replace_auto(strategy: _Strategy) -> _Strategy | str:
    """Return the strategy of `STRATEGY_VARIABLE`, if that is set. Raises `StrategyError` if the script has another."""
    requested = os.environ.get(STRATEGY_VARIABLE)
    if not requested:
        return strategy
    if strategy is not None and str(strategy) not in ("auto", requested):
        raise StrategyError(
            f"the run asks for the strategy {requested}, which replaces only auto, but the script has {strategy}.\n"
            "  leave out one of the two"
        )
    return requested
