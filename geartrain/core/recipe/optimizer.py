"""The optimizer's and the schedule's part of the recipe fingerprint."""

from __future__ import annotations

import copy
import inspect
import math
import warnings
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from statistics import fmean
from typing import Any

from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from geartrain.common.recipe import Observation, Recipe, shortened
from geartrain.core.optim.hyperparameters import format_setting
from geartrain.core.recipe.probe import probing
from geartrain.core.task.rng import fork_rng

_KERNEL_OPTIONS = ("foreach", "fused", "capturable", "differentiable")
_SCHEDULE_OPTIONS = ("max_lr", "min_lr", "base_momentum", "max_momentum")
_POSITION_ARGUMENTS = ("optimizer", "last_epoch", "last_step", "step", "verbose")
_PRIVATE_SETTINGS = ("_milestones", "_schedule_phases", "_anneal_func_type", "min_lrs", "total_size", "step_ratio")

_UNKNOWN_LENGTH = 1_000_000
_POINTS_PER_RANGE = 1000
_MAX_REPLAYED_STEPS = 100_000
_TOLERANCE = 2e-7  # relative, for schedules that compute in float32


def describe_optimizer(name: str, optimizer: Optimizer) -> Recipe:
    """Describe the optimizer's class and the options of its parameter groups, as they were before any schedule."""
    while isinstance(inner := getattr(optimizer, "optimizer", None), Optimizer):  # as Accelerate wraps it
        optimizer = inner
    groups = [_unscheduled_options(group) for group in optimizer.param_groups]
    sizes = [str(sum(parameter.numel() for parameter in group["params"])) for group in groups]
    recipe: Recipe = {name: type(optimizer).__name__, f"{name}'s group sizes": shortened(" ".join(sizes))}
    for key in ("lr", *getattr(optimizer, "defaults", ()), *_SCHEDULE_OPTIONS):
        values = [format_setting(group.get(key)) for group in groups]
        # Another version of PyTorch may have further options, which are off by default.
        if key in _KERNEL_OPTIONS or set(values) <= {"None", "False", "0"}:
            continue
        if len(set(values)) == 1:
            values = values[:1]
        recipe[f"{name}'s {key}"] = shortened(" ".join(values))
    return recipe


def _unscheduled_options(group: Mapping[str, Any]) -> dict[str, Any]:
    options = dict(group)
    lr = group.get("initial_lr", group.get("lr"))
    with suppress(TypeError, ValueError, RuntimeError):
        options["lr"] = f"{float(lr):.6g}"  # a compiled step keeps it in a float32 tensor
    if "max_momentum" in group and "betas" in group:
        options["betas"] = (group["max_momentum"], *group["betas"][1:])
    elif "max_momentum" in group:
        options["momentum"] = group["max_momentum"]
    return options


def describe_scheduler(name: str, scheduler: Any, steps: int | None) -> Recipe:
    """Describe a whole schedule without advancing it. Where code defines it, that is evaluated for all `steps`."""
    if not isinstance(scheduler, LRScheduler):
        scheduler = getattr(scheduler, "scheduler", scheduler)  # as Accelerate wraps it
    recipe: Recipe = {name: type(scheduler).__name__}
    is_custom = isinstance(scheduler, LRScheduler) and type(scheduler).__module__ != LRScheduler.__module__
    length = steps or _UNKNOWN_LENGTH
    if hasattr(scheduler, "lr_lambdas"):
        for index, function in enumerate(scheduler.lr_lambdas):
            if index == 0:
                recipe |= _describe_curve(f"{name}'s mean factor", _evaluate(function, length), length)
            elif function is not scheduler.lr_lambdas[index - 1]:
                recipe |= _describe_curve(f"{name}'s mean factor of group {index}", _evaluate(function, length), length)
    elif is_custom and not isinstance(scheduler, ReduceLROnPlateau):
        recipe |= _describe_curve(f"{name}'s mean lr", _replay(scheduler, length), length)
    else:
        attributes = getattr(scheduler, "__dict__", {})
        for key in (*inspect.signature(type(scheduler)).parameters, *_PRIVATE_SETTINGS):
            if key in attributes and key not in _POSITION_ARGUMENTS:
                recipe[f"{name}'s {key.lstrip('_')}"] = shortened(format_setting(attributes[key]))
        for index, part in enumerate(attributes.get("_schedulers", ())):
            recipe |= describe_scheduler(f"{name}[{index}]", part, steps)
    return recipe


def _step_ranges(length: int) -> Iterator[range]:
    """Yield the steps 0 to 99, 100 to 999, and so on."""
    start = 0
    while start < length:
        stop = min(max(100, 10 * start), length)
        yield range(start, stop)
        start = stop


@contextmanager
def _ending_with_schedule(curve: Mapping[int, float]) -> Iterator[None]:
    """Ignore an error once `curve` has some values, because a schedule may be undefined after its last step."""
    with probing("learning-rate schedule"):
        try:
            yield
        except Exception:
            if len(curve) < 2:
                raise


def _evaluate(function: Callable[[int], float], length: int) -> dict[int, float]:
    """Return a function's values by step, or nothing if it depends on more than the step, such as on the time."""
    curve: dict[int, float] = {}
    with _ending_with_schedule(curve), fork_rng():
        if not inspect.isroutine(function):
            function = copy.copy(function)  # it may count its calls
        if function(1) != function(1):
            return {}
        for steps in _step_ranges(length):
            stride = math.ceil(len(steps) / _POINTS_PER_RANGE)
            for step in (*steps[::stride], steps[-1]):
                curve[step] = float(function(step))
    return curve


def _replay(scheduler: LRScheduler, length: int) -> dict[int, float]:
    """Return the learning rates that a copy of a new scheduler sets, by step. One that has advanced gives nothing."""
    if getattr(scheduler, "last_epoch", 1) > 0:
        return {}
    curve: dict[int, float] = {}
    with _ending_with_schedule(curve), warnings.catch_warnings(), fork_rng(0):
        warnings.simplefilter("ignore")  # that the optimizer has not stepped
        original = scheduler.optimizer
        memo: dict[int, Any] = {id(p): p for group in original.param_groups for p in group["params"]}
        optimizer = object.__new__(Optimizer)
        optimizer.defaults = dict(original.defaults)
        optimizer.param_groups = copy.deepcopy(original.param_groups, memo)
        memo[id(original)] = optimizer
        scheduler = copy.deepcopy(scheduler, memo)
        for step in range(min(length, _MAX_REPLAYED_STEPS)):
            curve[step] = fmean([float(group["lr"]) for group in optimizer.param_groups])
            type(scheduler).step(scheduler)  # a hook on the instance would step the original
    return curve


def _describe_curve(name: str, curve: Mapping[int, float], length: int) -> Recipe:
    recipe: Recipe = {}
    for steps in _step_ranges(length):
        values = [value for step, value in curve.items() if step in steps]
        if not values or not all(map(math.isfinite, values)):
            break
        # A linear and a cosine decay have the same mean, but not the same weighted one.
        means = (fmean(values), fmean(values, range(1, len(values) + 1)))
        recipe[f"{name} in steps {steps[0]} to {steps[-1]}"] = Observation(
            values=tuple(float(f"{mean:.9g}") for mean in means),
            tolerance=float(f"{_TOLERANCE * max(map(abs, values)):.2g}"),
            inputs=str(length),  # a job that is extended may stretch its schedule
        )
    return recipe
