"""Notices which hyperparameters of the optimizer and the schedule were changed since a checkpoint was saved.

A parameter group's current values cannot tell, because schedulers, strategies and some optimizers modify them. So each
saved group also records how the task configured it. That record follows the group's parameters into another layout.
"""

from __future__ import annotations

import json
import logging
import math
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from numbers import Real
from typing import Any

from torch import Tensor
from torch.optim import Optimizer, RMSprop
from torch.optim.lr_scheduler import LambdaLR, LRScheduler, MultiplicativeLR

from geartrain.common.errors import ConfigurationError

logger = logging.getLogger(__name__)

CONFIGURATION_KEY = "configured"
"""Key of a saved parameter group that holds its `describe_groups` entry."""

SCHEDULED_OPTIONS = ("lr", "initial_lr", "max_lr", "min_lr", "momentum", "betas", "base_momentum", "max_momentum")
"""The options of a parameter group that PyTorch's schedulers write."""

# Adagrad reads "initial_accumulator_value" only to create its state.
_IGNORED_OPTIONS = ("params", "param_names", "initial_lr", "initial_accumulator_value")
_IGNORED_SCHEDULER_KEYS = ("base_lrs", "_last_lr", "_step_count", "_is_initial", "_get_lr_called_within_step")
_PER_GROUP_SCHEDULER_KEYS = ("lr_lambdas", "min_lrs", "max_lrs", "base_momentums", "max_momentums")
_STATE_DEFINING_OPTIONS = ("optimizer", "amsgrad", "centered", "has a momentum buffer")

_applied_changes: ContextVar[list[str] | None] = ContextVar("applied_changes", default=None)


def describe_groups(optimizer: Optimizer, scheduler: LRScheduler | None, **task_options: Any) -> list[str]:
    """Return the configuration of each parameter group as JSON. Call before the first step."""
    descriptions = []
    for index, group in enumerate(optimizer.param_groups):
        options = {key: value for key, value in group.items() if key not in _IGNORED_OPTIONS}
        options["lr"] = group.get("initial_lr", group.get("lr"))  # a warmup has already lowered "lr"
        options["optimizer"] = type(optimizer).__name__
        if isinstance(optimizer, RMSprop):  # unlike SGD, it cannot add the buffer later
            options["has a momentum buffer"] = group["momentum"] > 0
        options.update(task_options)
        options["lr_scheduler"] = type(scheduler).__name__ if scheduler else None
        if scheduler:
            options.update(_scheduler_options("lr_scheduler", scheduler.state_dict(), index))
        descriptions.append(json.dumps({key: format_setting(value) for key, value in options.items()}))
    return descriptions


def _scheduler_options(prefix: str, state: Mapping[str, Any], group_index: int) -> dict[str, Any]:
    options: dict[str, Any] = {}
    for key, value in state.items():
        if key in _IGNORED_SCHEDULER_KEYS:
            continue
        if key == "_schedulers":  # the parts of a `SequentialLR` or `ChainedScheduler`
            for position, part in enumerate(value):
                options.update(_scheduler_options(f"{prefix}[{position}]", part, group_index))
            options[f"{prefix}.parts"] = [sorted(part) for part in value]
        elif key in _PER_GROUP_SCHEDULER_KEYS and isinstance(value, list):
            options[f"{prefix}.{key}"] = value[group_index]
        else:
            options[f"{prefix}.{key}"] = value
    return options


def format_setting(value: Any) -> str:
    """Return a text that is equal for equal settings, such as 0 and 0.0, in every process."""
    if value is None or isinstance(value, bool | str):
        return str(value)
    if isinstance(value, Real) or (isinstance(value, Tensor) and value.numel() == 1 and not value.is_meta):
        return f"{float(value):.15g}"
    if isinstance(value, list | tuple):
        return f"({', '.join(format_setting(item) for item in value)})"
    if isinstance(value, Mapping):
        items = sorted(f"{key}: {format_setting(item)}" for key, item in value.items())
        return f"{{{', '.join(items)}}}"
    return type(value).__name__  # its `repr` may hold an address


def changed_options(saved: str, current: str) -> dict[str, str]:
    """Compare two entries of `describe_groups`, and describe each option that differs.

    Raises:
        ConfigurationError: If the saved optimizer state does not fit the new configuration.
    """
    before = json.loads(saved)
    changes = {}
    for key, value in json.loads(current).items():
        if key in before and before[key] != value:  # another version of PyTorch may have other options
            changes[key] = f"{key} from {before[key]} to {value}"
    for key in _STATE_DEFINING_OPTIONS:
        if key in changes:
            raise ConfigurationError(
                f"cannot resume after changing {changes[key]}: the checkpoint's optimizer state does not fit\n"
                "  undo that change, or start a new run in another folder"
            )
    return changes


def is_defined_by_code(scheduler: LRScheduler) -> bool:
    """Return whether user code defines the schedule, as in a `LambdaLR`. `describe_groups` misses changes to it."""
    if isinstance(scheduler, LambdaLR | MultiplicativeLR) or type(scheduler).__module__ != LRScheduler.__module__:
        return True
    return any(is_defined_by_code(part) for part in getattr(scheduler, "_schedulers", ()))


def changed_rate(saved: Mapping[str, Any], current: Mapping[str, Any]) -> str | None:
    """Compare the states of two schedulers after the same step, and describe a learning rate that differs."""
    for before, after in zip(saved.get("_last_lr", ()), current.get("_last_lr", ()), strict=False):
        if not math.isclose(before, after, rel_tol=1e-6):
            return f"the scheduled lr at the checkpoint from {float(before):.6g} to {float(after):.6g}"
    return None


def report_applied_change(change: str) -> None:
    """Log that a resumed run uses a changed hyperparameter, and tell `collect_applied_changes`."""
    logger.info("Resuming with a changed hyperparameter: %s", change)
    changes = _applied_changes.get()
    if changes is not None:
        changes.append(change)


@contextmanager
def collect_applied_changes() -> Iterator[list[str]]:
    """Collect the changes of all optimizers that this thread loads in the block, wherever a strategy keeps them."""
    changes: list[str] = []
    token = _applied_changes.set(changes)
    try:
        yield changes
    finally:
        _applied_changes.reset(token)


def sgd_momentum(optimizer: Optimizer) -> float:
    """Return the largest momentum of SGD's parameter groups, or 0 for another optimizer.

    SGD is recognized by its options, which wrappers and fused versions share. RMSprop and Muon have no `dampening`.
    """
    momenta = [float(group.get("momentum", 0.0)) for group in optimizer.param_groups if "dampening" in group]
    return max(momenta, default=0.0)
