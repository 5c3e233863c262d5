"""Looks up what a tool knows about a type of strategy: its cost model, its search space or its claims.

A `Strategy` describes only training. Each tool defines one kind of `StrategyDescription`, with defaults that suit any
strategy. Papers and users subclass that kind next to their strategy:

    @describes(SlowMo)
    class SlowMoSearchSpace(SearchSpace):
        options = {"period": (2, 8, 32)}

The training library cannot import the tools, so its strategies are listed in the tool's `entry_points.toml` instead.
Their descriptions are imported on first use.

`functools.singledispatch` would import all descriptions in advance, and its table would not follow a notebook's class
to another process.
"""

from __future__ import annotations

import functools
import pkgutil
from collections.abc import Callable, Mapping
from dataclasses import fields, is_dataclass
from typing import Any, ClassVar, Self, TypeVar

from geartrain.common.errors import StrategyError
from geartrain.common.parts import part_entry_points
from geartrain.core.strategy import Strategy

# Descriptions are stored on the strategy's class rather than in a global table. cloudpickle copies a class from a
# script or a notebook with its attributes, but the receiving process does not run the decorators again.
_ATTRIBUTE = "_descriptions"


class StrategyDescription:
    """What one tool knows about a strategy. A strategy without its own description has that of its nearest base class.

    Attributes:
        strategy: The strategy, with its options. A subclass may narrow this annotation.
        group: The entry point group that identifies this kind of description. It maps the "module:Class" of a strategy
            to that of its description.
        misplaced_members: Names that would have no effect on a strategy's class, and the member of the description to
            define instead.
    """

    group: ClassVar[str]
    misplaced_members: ClassVar[Mapping[str, str]] = {}

    def __init__(self, strategy: Strategy) -> None:
        self.strategy = strategy

    @classmethod
    def of(cls, strategy: Strategy) -> Self:
        """Return the description of `strategy`, or the defaults of `cls` if no class in its MRO has one.

        Raises:
            StrategyError: If the strategy's class defines a member that belongs in the description.
        """
        cls._reject_misplaced_members(type(strategy))
        for strategy_type in type(strategy).__mro__:
            description = cls.registered_for(strategy_type)
            if description is not None:
                return description(strategy)
        return cls(strategy)

    @classmethod
    def registered_for(cls, strategy_type: type) -> type[Self] | None:
        """Return the description that is registered for exactly this class, ignoring its base classes."""
        description: type[Self] | None = vars(strategy_type).get(_ATTRIBUTE, {}).get(cls.group)
        if description is None:
            description = _load_entry_point(cls.group, f"{strategy_type.__module__}:{strategy_type.__qualname__}")
        return description

    @classmethod
    def _reject_misplaced_members(cls, strategy_type: type[Strategy]) -> None:
        for member, replacement in cls.misplaced_members.items():
            if not hasattr(strategy_type, member):
                continue
            if is_dataclass(strategy_type) and any(option.name == member for option in fields(strategy_type)):
                continue
            name = strategy_type.__name__
            raise StrategyError(
                f"{name} defines `{member}`, which has no effect on a strategy's class.\n"
                f"  define `{replacement}` in a subclass of {cls.__module__}.{cls.__name__},\n"
                f"  and decorate that with @geartrain.describes({name})"
            )


DescriptionT = TypeVar("DescriptionT", bound=StrategyDescription)


def describes(strategy_type: type[Strategy]) -> Callable[[type[DescriptionT]], type[DescriptionT]]:
    """Return a class decorator that registers a `CostModel`, a `SearchSpace` or `Claims` for `strategy_type`.

    The description also applies to subclasses that have none of that kind. Put it in the strategy's file, so that every
    process that loads the strategy also registers the description.

    Raises:
        StrategyError: If `strategy_type` is not a strategy class, or the decorated class is not a description.
    """
    if not isinstance(strategy_type, type) or not issubclass(strategy_type, Strategy):
        raise StrategyError(f"describes() expects a subclass of Strategy, got {strategy_type!r}")

    def register(description: type[DescriptionT]) -> type[DescriptionT]:
        if not isinstance(description, type) or not issubclass(description, StrategyDescription):
            raise StrategyError(
                f"@describes expects a subclass of CostModel, SearchSpace or Claims, got {description!r}"
            )
        registered = vars(strategy_type).get(_ATTRIBUTE, {})
        setattr(strategy_type, _ATTRIBUTE, {**registered, description.group: description})
        return description

    return register


@functools.cache
def _load_entry_point(group: str, name: str) -> Any:
    reference = part_entry_points(group).get(name)
    if reference is None:
        return None
    return pkgutil.resolve_name(reference)
