"""Converts user arguments (names, paths or objects) to geartrain objects, with errors that name the argument."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection
from dataclasses import fields, is_dataclass
from numbers import Real
from typing import TYPE_CHECKING, TypeAlias

from geartrain.common.errors import ConfigurationError, UnknownNameError
from geartrain.common.options import Option
from geartrain.common.parts import load_entry_point
from geartrain.common.resource_limits import MAX_RANKS, check_int_range
from geartrain.core.strategy import Strategy
from geartrain.strategies import STRATEGY_REGISTRY, parse

if TYPE_CHECKING:
    from geartrain.core.task.definition import Task

TaskLike: TypeAlias = "str | Task"
StrategyLike = str | Strategy


BATCH_SPLITS = ("equal", "speed")
"""The valid ways to split a global batch among workers."""


def argument_type_error(argument: str, value: object, expected: str) -> ConfigurationError:
    """Return the error for an argument of the wrong type."""
    text = repr(value)
    if len(text) > 60:
        text = f"{text[:57]}..."
    return ConfigurationError(f"{argument} is {text}, of type {type(value).__name__}; give {expected}")


def resolve_task(value: TaskLike) -> Task:
    """Return the `Task` for a name, a "FILE.py:NAME" string or a task object."""
    from geartrain.core.task.definition import Task
    from geartrain.tasks.registry import get_task

    if isinstance(value, Task):
        return value
    if not isinstance(value, str):
        raise argument_type_error("task", value, "a name like 'digits', 'FILE.py:NAME', or a geartrain.Task")
    if _is_workload_name(value):
        raise ConfigurationError(
            "{!r} is a workload: give {} instead of {}", value, Option("workload", value), Option("task", value)
        )
    return get_task(value)


def _is_workload_name(name: str) -> bool:
    list_workloads: Callable[[], Collection[str]] | None = load_entry_point("geartrain.training", "workload_names")
    return list_workloads is not None and name in list_workloads()


def format_task(task: Task | None, *, hyperparameters: bool = True) -> str:
    """Return a task's name followed by its non-default options, if wanted without those of its optimizer."""
    if task is None:
        return ""
    changed: list[str] = []
    if is_dataclass(task):
        for option in fields(task):
            if not hyperparameters and option.metadata.get("hyperparameter"):
                continue
            value = getattr(task, option.name)
            if value != option.default:
                changed.append(f"{option.name}={value}")
    return f"{task.name}:{','.join(changed)}" if changed else task.name


def resolve_strategy(value: StrategyLike) -> Strategy:
    """Return the `Strategy` for a strategy string or object."""
    if isinstance(value, Strategy):
        return value
    if isinstance(value, str):
        return parse(value)
    raise argument_type_error(
        "strategy", value, "a string like 'dasgd:period=4', or a strategy like geartrain.DaSGD(period=4)"
    )


def resolve_worker_count(value: int) -> int:
    """Return `value` as a worker count. Raises `ConfigurationError` if it is not an integer in range."""
    count = require_int("workers", value)
    if count < 1:
        raise ConfigurationError("{}: a run needs at least 1 worker", Option("workers", count))
    check_int_range(Option("workers"), count, maximum=MAX_RANKS)
    return count


def check_positive_number(name: str, value: object) -> None:
    """Raise `ConfigurationError` unless the value of the option `name` is a positive, finite number."""
    if isinstance(value, bool) or not isinstance(value, Real):
        raise argument_type_error(name, value, "a number")
    if not 0 < float(value) < math.inf:
        raise ConfigurationError("{}: give a positive number", Option(name, value))


def check_target(name: str, target: float | None) -> None:
    """Raise `ConfigurationError` if the target loss or metric `name` is given and not finite."""
    if target is not None and not math.isfinite(target):
        raise ConfigurationError("{}: give a finite number", Option(name, target))


def validate_batch_size(batch: int) -> int:
    """Return `batch`, or raise `ConfigurationError` unless it is a positive integer in range."""
    count = require_int("batch", batch)
    if count < 1:
        raise ConfigurationError("{}: a step needs at least 1 sample", Option("batch", count))
    check_int_range(Option("batch"), count)
    return count


def default_strategies(task: Task | None, *general_defaults: str) -> tuple[str, ...]:
    """Return the default strategies for a specialized task, such as a GNN, or else `general_defaults`."""
    if task and task.kind:
        # A kind names the strategies of several papers, each of which may have been removed.
        return tuple(name for name in task.kind.strategies if name in STRATEGY_REGISTRY) or ("single",)
    return general_defaults


def require_int(argument: str, value: int) -> int:
    """Return a Python or NumPy integer as an `int`. Raises `ConfigurationError` for other types."""
    try:
        if isinstance(value, bool | str):
            raise TypeError
        return value.__index__()
    except (AttributeError, TypeError):
        raise argument_type_error(argument, value, "an integer") from None


def check_batch_split(batch_split: str) -> None:
    """Raise `UnknownNameError` unless `batch_split` is one of `BATCH_SPLITS`."""
    if batch_split not in BATCH_SPLITS:
        raise UnknownNameError("batch split", batch_split, BATCH_SPLITS)


def resolve_strategy_or_default(value: StrategyLike | None, task: Task | None, workers: int) -> Strategy:
    """Return the given strategy, else that of a specialized task, else "ddp", or "single" for one worker."""
    if value is None:
        general_default = "single" if workers == 1 else "ddp"
        value = default_strategies(task, general_default)[0]
    return resolve_strategy(value)
