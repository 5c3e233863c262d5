"""Types and validation for strategy options, which are the fields of a frozen dataclass.

period: Count = 4                            an integer >= 1
density: Proportion = 0.01                   in (0, 1]
bucket_size: Size | None = 25 * 2**20        bytes, written with a unit, or none
levels: Annotated[int, Range(1, 127)] = 7
delay: int = 0                               numbers without a range must be >= 0
order: Literal["first", "last"] = "first"
"""

from __future__ import annotations

import functools
import math
import types
from collections.abc import Hashable, Mapping, Sequence
from dataclasses import Field, dataclass, fields
from typing import Annotated, Any, Literal, Union, cast, get_args, get_origin, get_type_hints

from geartrain.common.errors import StrategyError
from geartrain.common.resource_limits import MAX_INT_OPTION, MAX_RANKS
from geartrain.common.spec_string import MAX_FLOAT_OPTION


@dataclass(frozen=True)
class Range:
    """Bounds for a numeric option. `min` and `max` are inclusive; `above` and `below` are exclusive."""

    min: float | None = None
    max: float | None = None
    above: float | None = None
    below: float | None = None

    def violation(self, value: float) -> str:
        """Return "small" or "large" if `value` is out of range, and an empty string otherwise."""
        if (self.min is not None and value < self.min) or (self.above is not None and value <= self.above):
            return "small"
        if (self.max is not None and value > self.max) or (self.below is not None and value >= self.below):
            return "large"
        return ""

    def __str__(self) -> str:
        if self.min is not None and self.max is not None:
            return f"{self.min} to {self.max}"
        bounds = {
            "{} or more": self.min,
            "a number above {}": self.above,
            "at most {}": self.max,
            "below {}": self.below,
        }
        return " and ".join(template.format(bound) for template, bound in bounds.items() if bound is not None)


Count = Annotated[int, Range(1)]
"""An integer option that must be at least 1."""
RankCount = Annotated[int, Range(1, MAX_RANKS)]
"""A number of processes or nodes, at least 1."""
Positive = Annotated[float, Range(above=0)]
"""A number above 0."""
Momentum = Annotated[float, Range(0, below=1)]
"""The decay factor of a moving average, in [0, 1)."""
Proportion = Annotated[float, Range(above=0, max=1)]
"""A fraction in (0, 1]."""
Size = Annotated[int, "size", Range(1)]
"""A size of at least 1 byte. In strategy strings it is written with a unit, e.g. `25MiB`."""


@dataclass(frozen=True)
class OptionType:
    """The values that a strategy option accepts, derived from its type annotation.

    Attributes:
        type: `int`, `float`, `bool`, `str`, or a `Literal` of strings.
        optional: Whether None is allowed.
        is_size: Whether the option is a `Size`.
        range: Bounds for numeric values.
    """

    type: Any
    optional: bool
    is_size: bool
    range: Range

    def __str__(self) -> str:
        if self.is_size:
            text = "a size in bytes, as text with its unit (like 25MiB)"
        elif self.choices:
            text = " or ".join(str(choice) for choice in self.choices)
        else:
            descriptions = {bool: "true or false", int: "an integer", float: "a number", str: "a string"}
            text = descriptions.get(self.type, f"a value of type {self.type}")
        return f"{text}, or none" if self.optional else text

    @property
    def choices(self) -> tuple[Any, ...]:
        """The allowed values of a `Literal` option. Empty for other types."""
        return get_args(self.type) if get_origin(self.type) is Literal else ()

    def accepts(self, value: Any) -> bool:
        """Return whether `value` has this option's type. Options of non-primitive types are not checked."""
        if value is None:
            return self.optional
        if self.choices:
            return value in self.choices
        if isinstance(value, bool) or self.type is bool:
            return isinstance(value, bool) and self.type is bool
        if self.type not in (int, float, str):
            return True
        return isinstance(value, (int, float) if self.type is float else self.type)


def option_fields(strategy_cls: type) -> Sequence[Field[Any]]:
    """Return the dataclass fields of a strategy class."""
    return fields(strategy_cls)


def option_types(strategy_cls: type) -> Mapping[str, OptionType]:
    """Return the `OptionType` of each option of a strategy class, by name."""
    return _cached_option_types(cast("Hashable", strategy_cls))


@functools.cache
def _cached_option_types(strategy_cls: Any) -> Mapping[str, OptionType]:
    hints = get_type_hints(strategy_cls, include_extras=True)
    return {field.name: _parse_annotation(hints[field.name]) for field in option_fields(strategy_cls)}


def _parse_annotation(hint: Any) -> OptionType:
    alternatives = get_args(hint) if get_origin(hint) in (Union, types.UnionType) else (hint,)
    base_type, *annotations = next(
        get_args(p) if get_origin(p) is Annotated else (p,) for p in alternatives if p is not type(None)
    )
    ranges = [annotation for annotation in annotations if isinstance(annotation, Range)]
    return OptionType(base_type, type(None) in alternatives, "size" in annotations, ranges[-1] if ranges else Range(0))


def validate_options(strategy: Any) -> None:
    """Raise `StrategyError` if an option has the wrong type, is not a valid choice, or is out of range."""
    for key, option_type in option_types(type(strategy)).items():
        value = getattr(strategy, key)
        if not option_type.accepts(value):
            raise invalid_option_error(strategy.name, key, value, option_type)
        if isinstance(value, bool) or not isinstance(value, int | float):
            continue
        prefix = f"{strategy.name}: {key}={value!r}"
        if math.isnan(value):
            raise StrategyError(f"{prefix} is not a finite number; give one")
        if abs(value) > (MAX_INT_OPTION if option_type.type is int and not option_type.is_size else MAX_FLOAT_OPTION):
            raise StrategyError(f"{prefix} is too large; give a smaller number")
        if violation := option_type.range.violation(value):
            raise StrategyError(f"{prefix} is too {violation}; give {option_type.range}")


def invalid_option_error(name: str, key: str, value: Any, option_type: OptionType) -> StrategyError:
    """Return the error for an invalid `value` of option `key` of strategy `name`."""
    return StrategyError(f"{name}: {key}={value!r} does not fit; give {option_type}")
