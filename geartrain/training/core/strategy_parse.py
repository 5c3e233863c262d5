"""Strategies as text and as tables: `name:key=value,key=value`, and back.

Values are numbers, `true` and `false`, `none`, one of a field's choices, or a size with its unit (`25MiB`; a bare
number for a size is an error). Rendering names only what differs from the defaults; what it gives reads back to an
equal strategy.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import MISSING
from typing import Any, TypeVar

from geartrain.common.errors import StrategyError, UnitError, UnknownName
from geartrain.common.spec_string import number, split_pairs, whole_number
from geartrain.common.units import parse_size
from geartrain.training.core.options import Kind, fields_of, kinds_of, misfit
from geartrain.training.core.strategy import Strategy
from geartrain.training.core.strategy_format import write

_Given = TypeVar("_Given", bound=Strategy)


def split_list(text: str) -> list[str]:
    """Cut a list at its commas; an item with `=` and no `:` before it belongs to the strategy on its left."""
    items: list[str] = []
    for piece in (piece.strip() for piece in text.split(",")):
        if not piece:
            raise StrategyError(f"{text!r} has an empty item; write strategies as name:key=value,key=value,name,...")
        if "=" not in piece or ":" in piece.partition("=")[0]:
            items.append(piece)
        elif not items:
            raise StrategyError(f"{text!r} begins with an option; put the name of a strategy before {piece!r}")
        else:
            items[-1] += ("," if ":" in items[-1] else ":") + piece
    return items


def split_settings(text: str) -> tuple[str, dict[str, str]]:
    """The name and the settings of one strategy."""
    name, _, rest = text.strip().partition(":")
    return name.strip(), split_pairs(rest, text, StrategyError)


def build(kind: type[_Given], settings: Mapping[str, Any]) -> _Given:
    """Make a strategy from settings, each a text or, as in a TOML table, a value of its own type."""
    kinds = kinds_of(kind)
    values = {}
    for key, given in settings.items():
        if key not in kinds:
            raise UnknownName(f"key of strategy {kind.name!r}", key, kinds)
        values[key] = _read(kind.name, key, given, kinds[key])
    return kind(**values)


def describe(kind: type[Strategy]) -> dict[str, str]:
    """Key -> what may stand there and its default, for lists."""
    kinds = kinds_of(kind)
    return {
        field.name: f"{kinds[field.name]} ({write(field.default, kinds[field.name])})"
        for field in fields_of(kind)
        if field.default is not MISSING
    }


def _read(name: str, key: str, given: Any, kind: Kind) -> Any:
    """The value that a text, or a value from a table, stands for."""
    text = str(given).lower() if isinstance(given, bool) else str(given).strip()
    if text == "none" and kind.optional:
        return None
    try:
        if kind.size:
            return parse_size(given)
        if kind.choices:
            return {str(choice): choice for choice in kind.choices}[text]
        if kind.type is bool:
            return {"true": True, "false": False}[text.lower()]
        return {int: whole_number, float: number}.get(kind.type, kind.type)(text)
    except UnitError as error:
        raise StrategyError(f"{name}: {key}={given!r} does not fit. {error}") from error
    except (KeyError, ValueError) as error:
        raise misfit(name, key, given, kind) from error
