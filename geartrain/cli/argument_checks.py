"""Finds mistyped names and invalid values among a command's flags, before the command imports PyTorch."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from geartrain.cli.catalog import load_catalog, saved_option_types
from geartrain.cli.world_sizes import parse_batch_sizes, parse_worker_counts
from geartrain.common.errors import ConfigurationError, UnknownNameError
from geartrain.common.options import Option
from geartrain.common.resource_limits import MAX_SEED, check_int_range
from geartrain.core.options.fields import validate_option
from geartrain.core.strategy_parser import parse_options, split_name_and_options, split_strategy_list
from geartrain.runtime.launch.launcher_env import detect_launcher
from geartrain.simulator.cluster import load_cluster, resolve_gpu_name
from geartrain.simulator.models.shipped_traces import preset_metadata
from geartrain.simulator.models.workloads import check_workload_name
from geartrain.simulator.runs.arguments import split_gpu_count
from geartrain.strategies.registry import STRATEGY_ALIASES, check_strategy_name
from geartrain.trainer.run.arguments import (
    check_positive_number,
    check_target,
    resolve_worker_count,
    validate_batch_size,
)
from geartrain.trainer.run.config import OPTION_SPECS

_PLAIN_NAME = re.compile(r"[\w-]+")
"""Anything else may be a file, which only the command reads."""


_MINIMUM_BY_FLAG = {
    "batch_per_worker": 1,
    **{name: spec.minimum for name, spec in OPTION_SPECS.items() if spec.minimum is not None},
}
"""The least value that any command accepts. The functions behind the commands check again, for callers in Python."""


def check_arguments(params: Mapping[str, Any]) -> None:
    """Raise the error that the command would raise for a flag that is invalid by itself."""
    try:
        _check_numbers(params)
        _check_names(params)
    except ConfigurationError:
        # Of the processes of a launcher, only the first reports an error, which the command sees to.
        if detect_launcher() is None:
            raise


def _check_numbers(params: Mapping[str, Any]) -> None:
    for flag, minimum in _MINIMUM_BY_FLAG.items():
        if isinstance(params.get(flag), int):
            check_int_range(Option(flag), params[flag], minimum)
    for flag in ("epochs", "lr_scale"):
        if params.get(flag) is not None:
            check_positive_number(flag, params[flag])
    for flag in ("target_loss", "target_metric"):
        check_target(flag, params.get(flag))
    if isinstance(params.get("batch"), int):
        validate_batch_size(params["batch"])
    elif params.get("batch") is not None:
        for batch in parse_batch_sizes(params["batch"]):
            validate_batch_size(batch)
    if params.get("seed") is not None:
        check_int_range(Option("seed"), params["seed"], minimum=0, maximum=MAX_SEED)
    if isinstance(params.get("workers"), int):
        resolve_worker_count(params["workers"])
    elif params.get("workers"):
        parse_worker_counts(params["workers"])


def _check_strategy(text: str) -> None:
    name, _, has_options = text.partition(":")
    if not _PLAIN_NAME.fullmatch(name):
        return
    check_strategy_name(name)
    name = STRATEGY_ALIASES.get(name, name).partition(":")[0]
    types = saved_option_types(name) if has_options else None
    if types is not None:
        _, options = split_name_and_options(text)
        for key, value in parse_options(name, options, types).items():
            validate_option(name, key, value, types[key])


def _check_names(params: Mapping[str, Any]) -> None:
    if strategies := params.get("strategies") or params.get("strategy") or ",".join(params.get("names") or ()):
        for item in split_strategy_list(strategies):
            _check_strategy(item)
    for name in _plain_names(params.get("cluster")):
        load_cluster(name)
    for name in _plain_names(params.get("gpu")):
        resolve_gpu_name(split_gpu_count(name)[0])
    if params.get("workload") and "model" not in params:  # predict adds advice to this error
        check_workload_name(params["workload"])
    tasks = params.get("task") or ()
    for text in [tasks] if isinstance(tasks, str) else tasks:
        _check_task_name(text)


def _check_task_name(text: str) -> None:
    if _PLAIN_NAME.fullmatch(text):
        known = load_catalog()["tasks"]
        if text not in known and text not in preset_metadata():
            raise UnknownNameError("task", text, known)


def _plain_names(text: str | None) -> list[str]:
    """Return the items of a comma-separated list, or none of them if any is more than a name."""
    names = [item.strip() for item in (text or "").split(",")]
    if all(_PLAIN_NAME.fullmatch(name) for name in names):
        return names
    return []
