"""A strategy as text: `name:key=value,key=value`. What reads it back is `geartrain.training.core.strategy_parse`."""

from __future__ import annotations

from typing import Any

from geartrain.common.units import format_exact
from geartrain.training.core.options import Kind, fields_of, kinds_of


def render(strategy: Any) -> str:
    """`name:key=value,...` with the fields that differ from their defaults; reads back to an equal strategy."""
    parts = [
        f"{field.name}={text}"
        for field, text in zip(fields_of(type(strategy)), written(strategy).values(), strict=True)
        if getattr(strategy, field.name) != field.default
    ]
    return f"{strategy.name}:{','.join(parts)}" if parts else strategy.name


def written(strategy: Any) -> dict[str, str]:
    """All settings, in the words of the command line."""
    return {name: write(getattr(strategy, name), kind) for name, kind in kinds_of(type(strategy)).items()}


def write(value: Any, kind: Kind) -> str:
    """A value of this kind in the words of the command line."""
    if value is None:
        return "none"
    if isinstance(value, bool):
        return str(value).lower()
    if kind.size:
        return format_exact(value, "size").replace(" ", "")
    return str(value) if isinstance(value, str) else repr(value)
