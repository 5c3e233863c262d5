"""Types and validation for strategy options, which are the fields of a frozen dataclass.

period: Count = 4                            an integer >= 1
density: Proportion = 0.01                   in (0, 1]
bucket_size: Size | None = 25 * 2**20        bytes, written with a unit, or none
levels: Annotated[int, Range(1, 127)] = 7
delay: int = 0                               numbers without a range must be >= 0
order: Literal["first", "last"] = "first"
codec: Annotated[Literal["none"], UserClass("package.module:Codec")] | object = "none"      or a user's subclass
"""

from __future__ import annotations

import functools
import math
import types
from collections.abc import Hashable, Mapping, Sequence
from dataclasses import Field, dataclass, fields
from typing import Annotated, Any, ClassVar, Literal, Protocol, Union, cast, get_args, get_origin, get_type_hints

import pydantic

from geartrain.common.errors import StrategyError
from geartrain.common.option_strings import MAX_FLOAT_OPTION
from geartrain.common.resource_limits import MAX_INT_OPTION, MAX_RANKS
from geartrain.core.framework import FrameworkSpec


class HasOptions(Protocol):
    """A named dataclass whose fields are options, such as a `Strategy`."""

    name: ClassVar[str]


@dataclass(frozen=True)
class Range:
    """Bounds for a numeric option. `min` and `max` are inclusive; `above` and `below` are exclusive."""

    min: float | None = None
    max: float | None = None
    above: float | None = None
    below: float | None = None

    def __str__(self) -> str:
        if self.min is not None and self.max is not None:
            return f"{self.min} to {self.max}"
        parts = []
        if self.min is not None:
            parts.append(f"{self.min} or more")
        if self.above is not None:
            parts.append(f"a number above {self.above}")
        if self.max is not None:
            parts.append(f"at most {self.max}")
        if self.below is not None:
            parts.append(f"below {self.below}")
        return " and ".join(parts)


@dataclass(frozen=True)
class UserClass:
    """Lets an option with named choices also take a user's subclass of `base`, which is given as "module:Name".

    The user gives the class, an instance, or "FILE.py:NAME". The option then holds a `UserPart`.
    """

    base: str


Count = Annotated[int, Range(1)]
"""An integer option that must be at least 1."""
RankCount = Annotated[int, Range(1, MAX_RANKS)]
"""A number of processes or nodes, at least 1."""
Positive = Annotated[float, Range(above=0)]
"""Type of a float option that must be greater than 0."""
Momentum = Annotated[float, Range(0, below=1)]
"""The decay factor of a moving average, in [0, 1)."""
Proportion = Annotated[float, Range(above=0, max=1)]
"""Type of a float option that must be a fraction in (0, 1]."""
Size = Annotated[int, "size", Range(1)]
"""A size of at least 1 byte. In strategy strings it is written with a unit, e.g. `25MiB`."""


@dataclass(frozen=True)
class OptionType:
    """The values that an option of a strategy or workload accepts.

    Attributes:
        type: `int`, `float`, `bool`, `str`, `FrameworkSpec`, or a `Literal` of strings.
        optional: Whether None is allowed.
        is_size: Whether the option is a size in bytes.
        range: Bounds for numeric values.
        user_class: What the option takes besides its choices, if anything.
    """

    type: Any
    optional: bool = False
    is_size: bool = False
    range: Range = Range(0)
    user_class: UserClass | None = None

    def __str__(self) -> str:
        if self.is_size:
            text = "a size with a unit (like 25MiB)"
        elif self.choices:
            text = " or ".join(str(choice) for choice in self.choices)
            if self.user_class:
                text += " or FILE.py:NAME"
        elif self.type is FrameworkSpec:
            text = "a string"
        else:
            descriptions = {bool: "true or false", int: "an integer", float: "a number", str: "a string"}
            text = descriptions.get(self.type, f"a {getattr(self.type, '__name__', self.type)}")
        return f"{text}, or none" if self.optional else text

    @functools.cached_property
    def choices(self) -> tuple[Any, ...]:
        """The allowed values of a `Literal` option. Empty for other types."""
        return get_args(self.type) if get_origin(self.type) is Literal else ()

    def names_user_class(self, value: Any) -> bool:
        """Return whether `value` stands for a user's class, and not for one of the choices."""
        if self.user_class is None or value is None:
            return False
        return not isinstance(value, str) or ":" in value

    def validation_error(self, value: Any) -> str:
        """Return what is wrong with `value`, as in "is too small; give 1 or more", or "" if it is valid.

        Options of other types than those listed for `type` are left to their owner to check.
        """
        if value is None:
            return "" if self.optional else f"is invalid; expected {self}"
        if self.type is FrameworkSpec and not isinstance(value, FrameworkSpec):
            return f"is invalid; expected {self}"
        if self.names_user_class(value):
            return ""
        if not self.choices and self.type not in (int, float, bool, str):
            return ""
        try:
            self._validator.validate_python(value, strict=True)
        except pydantic.ValidationError as error:
            return self._format_validation_error(error.errors()[0]["type"], value)
        return ""

    @functools.cached_property
    def _validator(self) -> pydantic.TypeAdapter[Any]:
        return _build_pydantic_validator(self)

    @property
    def max_magnitude(self) -> float:
        """The hard limit on the absolute value of a numeric option, which applies in addition to its `range`."""
        if self.type is int and not self.is_size:
            return MAX_INT_OPTION
        return MAX_FLOAT_OPTION

    def _format_validation_error(self, error_type: str, value: Any) -> str:
        if not error_type.startswith(("greater_than", "less_than")):  # pydantic's names for a violated bound
            return f"is invalid; expected {self}"
        if abs(value) > self.max_magnitude:
            return "is too large; give a smaller number"
        if math.isnan(value):
            return "is not a finite number; give a finite value"
        if error_type.startswith("greater_than"):
            return f"is too small; give {self.range}"
        return f"is too large; give {self.range}"


@functools.cache
def _build_pydantic_validator(option: OptionType) -> pydantic.TypeAdapter[Any]:
    if option.type not in (int, float):
        return pydantic.TypeAdapter(option.type)
    bounds = option.range
    limit = option.type(option.max_magnitude)
    lowest = -limit if bounds.min is None else max(bounds.min, -limit)
    highest = limit if bounds.max is None else min(bounds.max, limit)
    bounded: Any = Annotated[option.type, pydantic.Field(ge=lowest, le=highest, gt=bounds.above, lt=bounds.below)]
    return pydantic.TypeAdapter(bounded)


class OptionGroup:
    """Direct base class of a dataclass of options that several strategies inherit."""


@dataclass(frozen=True, kw_only=True)
class AccumulationOptions(OptionGroup):
    """Gradient accumulation.

    Args:
        num_microbatches: number of gradient accumulation steps, each on a part of the worker's batch; saves memory.
    """

    num_microbatches: Count = 1


def option_fields(strategy_cls: type) -> Sequence[Field[Any]]:
    """Return the options of a strategy class: its own first, then those of its groups in the listed order."""
    by_name = {field.name: field for field in fields(strategy_cls)}
    groups = [base for base in strategy_cls.__mro__ if OptionGroup in base.__bases__]
    for group in groups:
        if not any(other is not group and issubclass(other, group) for other in groups):  # which lists its fields too
            for field in fields(group):
                by_name[field.name] = by_name.pop(field.name)  # moves it to the end
    return list(by_name.values())


def changed_options(options: object) -> list[str]:
    """Return the names of the fields that differ from their defaults, in a strategy or a group of options."""
    return [field.name for field in option_fields(type(options)) if getattr(options, field.name) != field.default]


def option_types(strategy_cls: type) -> Mapping[str, OptionType]:
    """Return the `OptionType` of each option of a strategy class, by name."""
    return _cached_option_types(cast("Hashable", strategy_cls))


@functools.cache
def _cached_option_types(strategy_cls: Any) -> Mapping[str, OptionType]:
    hints = get_type_hints(strategy_cls, include_extras=True)
    return {field.name: _parse_annotation(hints[field.name]) for field in option_fields(strategy_cls)}


def _parse_annotation(hint: Any) -> OptionType:
    """Convert an annotation like `Annotated[int, Range(1)] | None`. Of a union, only the first type is checked."""
    alternatives = [hint]
    if get_origin(hint) in (Union, types.UnionType):
        alternatives = list(get_args(hint))
    optional = types.NoneType in alternatives
    if optional:
        alternatives.remove(types.NoneType)

    base_type = alternatives[0]
    annotations = []
    if get_origin(base_type) is Annotated:
        base_type, *annotations = get_args(base_type)
    bounds = Range(0)
    user_class = None
    for annotation in annotations:
        if isinstance(annotation, Range):  # the last one wins, so an alias like `Count` can be narrowed
            bounds = annotation
        elif isinstance(annotation, UserClass):
            user_class = annotation
    return OptionType(base_type, optional=optional, is_size="size" in annotations, range=bounds, user_class=user_class)


def load_user_parts(strategy: HasOptions) -> None:
    """Replace the value of each option that names a user's class with a `UserPart`."""
    for key, option_type in option_types(type(strategy)).items():
        value = getattr(strategy, key)
        if option_type.user_class and option_type.names_user_class(value):
            from geartrain.core.options.user_part import as_user_part  # imports PyTorch

            object.__setattr__(strategy, key, as_user_part(value, option_type.user_class.base, key))


def validate_options(strategy: HasOptions) -> None:
    """Raise `StrategyError` if an option has the wrong type, is not a valid choice, or is out of range."""
    for key, option_type in option_types(type(strategy)).items():
        validate_option(strategy.name, key, getattr(strategy, key), option_type)


def validate_option(name: str, key: str, value: Any, option_type: OptionType) -> None:
    """Do the same for the option `key` of the strategy `name`."""
    problem = option_type.validation_error(value)
    if problem:
        raise StrategyError(f"{name}: {key}={value!r} {problem}")


def invalid_option_error(name: str, key: str, value: Any, option_type: OptionType) -> StrategyError:
    """Return the error for an invalid `value` of option `key` of strategy `name`."""
    message = f"{name}: {key}={value!r} is invalid; expected {option_type}"
    if option_type.user_class and "." in str(value) and not str(value).endswith(".py"):
        module, _, class_name = str(value).rpartition(".")
        message += f"\n  a class in a module is written {module}:{class_name}"
    return StrategyError(message)
