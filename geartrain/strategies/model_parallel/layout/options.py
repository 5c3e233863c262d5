"""The text forms of mesh axes, rank orders and per-block overrides in the options of `Parallel`."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import fields, replace
from typing import Any, get_args

from geartrain.common.errors import StrategyError, UnknownNameError
from geartrain.common.option_strings import parse_key_values
from geartrain.core.layout import BlockPlan, MeshAxes
from geartrain.core.options.choices import ActivationCheckpoint

_SHARD_FIELDS = ("param_shard", "grad_shard", "optim_shard")


def format_option_value(value: Any) -> str:
    """Format an option value for a strategy string: sequences as `a+b`, or "off" if empty; booleans in lowercase."""
    if isinstance(value, list | tuple | range):
        return "+".join(map(str, value)) or "off"
    if isinstance(value, bool):
        return str(value).lower()
    return str(value)


def parse_mesh_axes(text: str) -> MeshAxes:
    """Parse device mesh axis names joined by `+`, such as "dp_shard+cp", or "off" for no axes.

    "dp_shard" also selects "ep", because the expert-parallel axis is split off from the sharded data-parallel one.
    """
    if text == "off":
        return ()
    axes = text.split("+")
    if "dp_shard" in axes:
        axes.append("ep")
    return tuple(axes)


def factorize_mesh_axis(axis: str, size: int) -> dict[str, int]:
    """Split a mesh axis into sub-axes of prime size, outermost and largest first.

    Example:
        >>> factorize_mesh_axis("tp", 12)
        {'tp.0': 3, 'tp.1': 2, 'tp.2': 2}
    """
    primes = []
    for factor in range(2, size + 1):
        while size % factor == 0:
            primes.append(factor)
            size //= factor
    return {f"{axis}.{index}": prime for index, prime in enumerate(reversed(primes))}


def expand_mesh_sub_axes(plan: BlockPlan, mesh: Mapping[str, int]) -> BlockPlan:
    """Return `plan` with each axis that `mesh` has split, such as "tp", replaced by its sub-axes "tp.0", "tp.1", ..."""
    changes: dict[str, Any] = {}
    for field, axes in vars(plan).items():
        if not isinstance(axes, tuple):
            continue
        expanded = []
        for axis in axes:
            sub_axes = [name for name in mesh if name.startswith(f"{axis}.")]
            expanded.extend(sub_axes or [axis])
        changes[field] = tuple(expanded)
    return replace(plan, **changes)


def parse_rank_order(text: str) -> tuple[int, ...]:
    """Parse ranks joined by `+`. Raises `StrategyError` for anything else."""
    if not all(rank.isdecimal() for rank in text.split("+")):
        raise StrategyError(f"rank_order={text} is not a list of ranks; write it like 0+2+1+3")
    return tuple(map(int, text.split("+")))


def format_block_overrides(overrides: Mapping[str, Any]) -> str:
    """Format per-block parallelism overrides as a string like `layers.0:param_shard=off/layers.1:...`.

    `overrides` maps patterns of module names to a `BlockPlan` or to a dict of its fields.
    """
    items = []
    for pattern, plan in overrides.items():
        if not isinstance(plan, BlockPlan | Mapping):
            raise StrategyError(f"the override of {pattern!r} is {plan!r}; give a dict like {{'param_shard': 'off'}}")
        changes = vars(plan) if isinstance(plan, BlockPlan) else plan
        assignments = [f"{key}={format_option_value(value)}" for key, value in changes.items()]
        items.append(":".join([pattern, *assignments]))
    return "/".join(items)


def parse_block_overrides(text: str, default: BlockPlan) -> tuple[tuple[str, BlockPlan], ...]:
    """Parse per-block parallelism overrides like `layers.0:param_shard=off/...` into (pattern, plan) pairs.

    Fields that an override omits are taken from `default`. `shard` sets all three sharding fields.
    """
    overrides = []
    for item in text.split("/"):
        pattern, _, rest = item.partition(":")
        changes = parse_key_values(rest.replace(":", ","), item, StrategyError)
        if not changes:
            raise StrategyError(f"the override {item!r} changes nothing; write it like layers.0:param_shard=off")
        shard_axes = changes.pop("shard", None)
        if shard_axes:
            for field in _SHARD_FIELDS:
                changes.setdefault(field, shard_axes)
        values = {key: _parse_block_override_value(key, raw) for key, raw in changes.items()}
        overrides.append((pattern, replace(default, **values)))
    return tuple(overrides)


def _parse_block_override_value(key: str, text: str) -> Any:
    defaults = {field.name: field.default for field in fields(BlockPlan)}
    if key not in defaults:
        raise UnknownNameError("override field", key, defaults)
    if isinstance(defaults[key], tuple):
        return parse_mesh_axes(text)
    if type(defaults[key]) is int:  # `isinstance` would match booleans too
        if not text.isdecimal() or int(text) < 1:
            raise StrategyError(f"an override has {key}={text}; give 1 or more")
        return int(text)
    options = (True, False) if isinstance(defaults[key], bool) else get_args(ActivationCheckpoint)
    choices = {format_option_value(option): option for option in options}
    if text not in choices:
        raise StrategyError(f"an override has {key}={text}; give {' or '.join(choices)}")
    return choices[text]
