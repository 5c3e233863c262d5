"""Formats strategies as `name:key=value,key=value`, the inverse of `strategy_parser`."""

from __future__ import annotations

import re
from dataclasses import is_dataclass
from typing import Any

from geartrain.common.units import format_exact
from geartrain.core.options.fields import HasOptions, OptionType, changed_options, option_types


def format_strategy(strategy: HasOptions) -> str:
    """Return `name:key=value,...` with the non-default options. Parsing it gives an equal strategy."""
    texts = format_options(strategy)
    parts = [f"{name}={texts[name]}" for name in changed_options(strategy)]
    if not parts:
        return strategy.name
    return f"{strategy.name}:{','.join(parts)}"


def format_options(strategy: HasOptions) -> dict[str, str]:
    """Return all options of a strategy by name, in command-line syntax."""
    texts = {}
    for name, option_type in option_types(type(strategy)).items():
        texts[name] = format_option_value(getattr(strategy, name), option_type)
    return texts


def format_option_value(value: Any, option_type: OptionType) -> str:
    """Format one option value in command-line syntax."""
    if value is None:
        return "none"
    if isinstance(value, bool):
        return str(value).lower()
    if option_type.is_size:
        return format_exact(value, "size").replace(" ", "")
    if is_dataclass(value):  # a framework or a nested strategy, whose commas would end the option
        return str(value).replace(",", ":")
    if isinstance(value, str) or option_type.user_class:
        return str(value)
    return repr(value)


def unnest_options(text: str) -> str:
    """Convert `name:a=1:b=2`, the syntax of a strategy given as another's option, to the usual `name:a=1,b=2`."""
    head, equals, rest = text.partition("=")
    return head + equals + re.sub(r":(?!\w+(?:[:+]|$))", ",", rest)  # not the colon of a value like FILE.py:NAME
