"""The settings of a strategy: fields of a frozen dataclass, whose types say what they may be.

period: Count = 4                            a whole number, 1 or more
density: Share = 0.01                        above 0 and at most 1
bucket_size: Size | None = 25 * 2**20        bytes, written with a unit, or none
levels: Annotated[int, Range(1, 127)] = 7
delay: int = 0                               a number without a range is 0 or more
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
from geartrain.common.resource_limits import MOST, MOST_RANKS
from geartrain.common.spec_string import LARGEST


@dataclass(frozen=True)
class Range:
    """The numbers that a setting may have: from `least` to `most`, greater than `above`, less than `below`."""

    least: float | None = None
    most: float | None = None
    above: float | None = None
    below: float | None = None

    def error(self, value: float) -> str:
        """ "small" or "large" where a number is out of the range, else nothing."""
        if (self.least is not None and value < self.least) or (self.above is not None and value <= self.above):
            return "small"
        if (self.most is not None and value > self.most) or (self.below is not None and value >= self.below):
            return "large"
        return ""

    def __str__(self) -> str:
        if self.least is not None and self.most is not None:
            return f"{self.least} to {self.most}"
        ends = {
            "{} or more": self.least,
            "a number above {}": self.above,
            "at most {}": self.most,
            "below {}": self.below,
        }
        return " and ".join(words.format(end) for words, end in ends.items() if end is not None)


Count = Annotated[int, Range(1)]
"""A whole number, 1 or more."""
Ranks = Annotated[int, Range(1, MOST_RANKS)]
"""As many processes or machines, 1 or more."""
Positive = Annotated[float, Range(above=0)]
"""A number above 0."""
Momentum = Annotated[float, Range(0, below=1)]
"""What is kept of an average that is carried on: 0 or more and below 1."""
Share = Annotated[float, Range(above=0, most=1)]
"""A part of a whole, above 0 and at most 1."""
Size = Annotated[int, "size", Range(1)]
"""Bytes, written as text with a unit; 1 or more."""


@dataclass(frozen=True)
class Kind:
    """What may stand in a field.

    Attributes:
        type: int, float, bool, str, or a Literal of texts.
        optional: whether None may.
        size: whether it is a `Size`.
        range: of numbers.
    """

    type: Any
    optional: bool
    size: bool
    range: Range

    def __str__(self) -> str:
        if self.size:
            text = "a size in bytes, as text with its unit (like 25MiB)"
        elif self.choices:
            text = " or ".join(str(choice) for choice in self.choices)
        else:
            words = {bool: "true or false", int: "an integer", float: "a number", str: "a string"}
            text = words.get(self.type, f"a value of type {self.type}")
        return f"{text}, or none" if self.optional else text

    @property
    def choices(self) -> tuple[Any, ...]:
        """Of a Literal."""
        return get_args(self.type) if get_origin(self.type) is Literal else ()

    def fits(self, value: Any) -> bool:
        """Whether a value is of this type; those of types that are not listed above are taken as they are."""
        if value is None:
            return self.optional
        if self.choices:
            return value in self.choices
        if isinstance(value, bool) or self.type is bool:
            return isinstance(value, bool) and self.type is bool
        if self.type not in (int, float, str):
            return True
        return isinstance(value, (int, float) if self.type is float else self.type)


def fields_of(kind: type) -> Sequence[Field[Any]]:
    """The settings of a strategy."""
    return fields(kind)


def kinds_of(kind: type) -> Mapping[str, Kind]:
    """Setting -> what it may be."""
    return _kinds(cast("Hashable", kind))


@functools.cache
def _kinds(kind: Any) -> Mapping[str, Kind]:
    hints = get_type_hints(kind, include_extras=True)
    return {field.name: _kind(hints[field.name]) for field in fields_of(kind)}


def _kind(hint: Any) -> Kind:
    parts = get_args(hint) if get_origin(hint) in (Union, types.UnionType) else (hint,)
    first, *marks = next(get_args(p) if get_origin(p) is Annotated else (p,) for p in parts if p is not type(None))
    ranges = [mark for mark in marks if isinstance(mark, Range)]
    return Kind(first, type(None) in parts, "size" in marks, ranges[-1] if ranges else Range(0))


def check_settings(strategy: Any) -> None:
    """StrategyError for a setting of a wrong type or choice, and for a number out of its range; None passes."""
    for key, kind in kinds_of(type(strategy)).items():
        value = getattr(strategy, key)
        if not kind.fits(value):
            raise misfit(strategy.name, key, value, kind)
        if isinstance(value, bool) or not isinstance(value, int | float):
            continue
        given = f"{strategy.name}: {key}={value!r}"
        if math.isnan(value):
            raise StrategyError(f"{given} is not a finite number; give one")
        if abs(value) > (MOST if kind.type is int and not kind.size else LARGEST):
            raise StrategyError(f"{given} is too large; give a smaller number")
        if wrong := kind.range.error(value):
            raise StrategyError(f"{given} is too {wrong}; give {kind.range}")


def misfit(name: str, key: str, value: Any, kind: Kind) -> StrategyError:
    """The error for a value that a setting cannot have."""
    return StrategyError(f"{name}: {key}={value!r} does not fit; give {kind}")
