"""The config file of a training: the arguments of `train`, as the TOML that `geartrain train --config` reads."""

from __future__ import annotations

import os
from numbers import Integral, Real
from pathlib import Path
from typing import Any

import tomlkit

from geartrain.common.errors import ConfigurationError
from geartrain.common.input_files import read_toml
from geartrain.common.storage import is_remote
from geartrain.core.strategy import Strategy
from geartrain.network.invite import INVITE_PREFIX
from geartrain.runtime.launch.launch import current_launch
from geartrain.tasks.registry import is_registered
from geartrain.trainer.run.config import TrainConfig, option_values
from geartrain.trainer.run.run import BaseRun

CONFIG_FILE = "run.toml"

_NOT_SAVED = ("resume", "overwrite", "progress")
"""Arguments that concern one call and not the training. A saved `overwrite` would delete the run that saved it."""


def format_config(config: TrainConfig, run: BaseRun) -> str:
    """Return a config file that repeats a training.

    An argument that only Python can express, such as a `Task` object, becomes a comment.

    Args:
        config: The arguments of `train`.
        run: What they resolved to. Its values replace the defaults that depend on the machine or on a checkpoint.
    """
    values = {"task": config.task, **option_values(config, TrainConfig), "workers": run.workers, "batch": run.batch}
    if not isinstance(values["strategy"], str):
        values["strategy"] = run.strategy
    if not isinstance(values["task"], str) and run.task is not None and is_registered(run.task):
        values["task"] = run.subject

    if current_launch(run.engine).is_on_pool:  # there, the option counts only this machine's workers
        del values["workers"]
    if INVITE_PREFIX in str(values["join"]):  # the invite is a secret, unlike its path
        del values["join"]
    if not values.get("join") or not values["main"]:
        del values["main"]

    document = tomlkit.document()
    document.add(
        tomlkit.comment("Use it with `geartrain train --config FILE`, in the folder where the run was started.")
    )
    for name, value in values.items():
        if name in _NOT_SAVED or value is None or value == ():
            continue
        plain = _as_toml_value(value)
        if plain is None:
            document.add(tomlkit.comment(f"{name}: given as a Python object"))
        else:
            document[name] = plain
    return tomlkit.dumps(document)


def read_saved_config(folder: Path) -> dict[str, Any]:
    """Return the options that the run in `folder` saved, or none if they cannot be read."""
    try:
        return read_toml(folder / CONFIG_FILE, "config file", ConfigurationError)
    except ConfigurationError:
        return {}


def _as_toml_value(value: Any) -> Any:
    """Return a value that TOML can hold, or None if there is none."""
    if isinstance(value, bool | str):
        return value
    if isinstance(value, Integral):
        return int(value)
    if isinstance(value, Real):
        return float(value)
    if isinstance(value, os.PathLike | Strategy) or is_remote(value):
        return str(value)
    if isinstance(value, list | tuple) and all(isinstance(item, str) for item in value):
        return list(value)
    return None
