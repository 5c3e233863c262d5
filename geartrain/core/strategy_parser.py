"""Parses strategies from `name:key=value,key=value` strings and from TOML tables.

A value is a number, `true`, `false`, `none`, one of the option's choices, or a size with a unit (`25MiB`). A size
without a unit is an error.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any, TypeVar, cast

from geartrain.common.errors import StrategyError, UnitError, UnknownNameError
from geartrain.common.option_strings import parse_float, parse_int, parse_key_values
from geartrain.common.units import parse_size
from geartrain.core.framework import FrameworkSpec
from geartrain.core.options.fields import OptionType, invalid_option_error, option_types
from geartrain.core.strategy import Strategy

_StrategyT = TypeVar("_StrategyT", bound=Strategy)
_VALUE_PARSERS: dict[type, Callable[[str], Any]] = {
    int: parse_int,
    float: parse_float,
    Strategy: str,  # the constructor parses this and the next, since Python callers also give them as strings
    FrameworkSpec: str,
}


def split_strategy_list(text: str) -> list[str]:
    """Split a comma-separated list of strategies. A bare `key=value` belongs to the preceding strategy."""
    items: list[str] = []
    for part in text.split(","):
        token = part.strip()
        if not token:
            raise StrategyError(f"{text!r} has an empty item; write strategies as name:key=value,key=value,name,...")
        before_value, equals, _ = token.partition("=")
        if not equals or ":" in before_value:  # "name" or "name:key=value"
            items.append(token)
        elif not items:
            raise StrategyError(f"{text!r} begins with an option; put the name of a strategy before {token!r}")
        elif ":" in items[-1]:
            items[-1] += f",{token}"
        else:
            items[-1] += f":{token}"
    return items


def split_name_and_options(text: str) -> tuple[str, dict[str, str]]:
    """Split a strategy string into its name and a dict of unparsed options."""
    name, _, rest = text.strip().partition(":")
    return name.strip(), parse_key_values(rest, text, StrategyError)


def build_strategy(strategy_cls: type[_StrategyT], options: Mapping[str, Any]) -> _StrategyT:
    """Construct a strategy from options given as strings or, as in a TOML table, as typed values."""
    return strategy_cls(**parse_options(strategy_cls.name, options, option_types(strategy_cls)))


def parse_options(name: str, options: Mapping[str, Any], types_by_name: Mapping[str, OptionType]) -> dict[str, Any]:
    """Convert the options of the strategy `name` to their types. Their ranges are not checked."""
    values = {}
    advice = None
    for key, raw_value in options.items():
        if key not in types_by_name:
            raise UnknownNameError(f"option of strategy {name!r}", key, types_by_name, advice)
        if types_by_name[key].type is Strategy:
            advice = (
                f"the options of the strategy in {key}= are separated by colons: {key}={raw_value}:KEY=VALUE\n"
                f"  those of {name} are {', '.join(sorted(types_by_name))}"
            )
        values[key] = _parse_option_value(name, key, raw_value, types_by_name[key])
    return values


def with_options(strategy: _StrategyT, options: Mapping[str, Any]) -> _StrategyT:
    """Return a copy of `strategy` with options changed that are written as a user would, such as "25MiB"."""
    return replace_options(strategy, **parse_options(strategy.name, options, option_types(type(strategy))))


def replace_options(strategy: _StrategyT, **values: Any) -> _StrategyT:
    """Return a copy of `strategy` with these values. Raises `ConfigurationError` if it lacks or rejects one."""
    known = option_types(type(strategy))
    for key in values:
        if key not in known:
            raise UnknownNameError(f"option of strategy {strategy.name!r}", key, known)
    return cast("_StrategyT", replace(cast("Any", strategy), **values))


def _parse_option_value(name: str, key: str, raw_value: Any, option_type: OptionType) -> Any:
    """Convert a string or TOML value to the option's type. Raises `StrategyError` if that fails."""
    text = str(raw_value).strip()
    if isinstance(raw_value, bool):
        text = text.lower()
    if text == "none" and option_type.optional:
        return None
    if option_type.names_user_class(raw_value):
        return raw_value
    try:
        if option_type.is_size:
            return parse_size(raw_value)
        if option_type.choices:
            return {str(choice): choice for choice in option_type.choices}[text]
        if option_type.type is bool:
            return {"true": True, "false": False}[text.lower()]
        parse_value = _VALUE_PARSERS.get(option_type.type, option_type.type)
        return parse_value(text)
    except UnitError as error:
        raise StrategyError(f"{name}: {key}={raw_value!r} does not fit. {error}") from error
    except (KeyError, ValueError) as error:
        raise invalid_option_error(name, key, raw_value, option_type) from error
