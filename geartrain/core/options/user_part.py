"""A user's class as the value of a strategy's option. See `geartrain.core.options.fields.UserClass`.

FILE.py:NAME                   a class in a file
package.module:NAME            a class that can be imported
FILE.py:NAME+key=1+other=2     with arguments
"""

from __future__ import annotations

import ast
import functools
import importlib
import inspect
import re
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from geartrain.common.errors import StrategyError
from geartrain.core.task.pickling import CloudpickleMixin

_WORDS = {"true": True, "false": False, "none": None}


class UserPart(CloudpickleMixin):
    """A class with its arguments. It prints as the text that names it, and can be sent to other processes.

    Attributes:
        cls: The class.
        arguments: Keyword arguments of its constructor.
        instance: The object that the user gave, or None.
    """

    def __init__(self, cls: type, arguments: Mapping[str, Any], source: str, instance: object = None) -> None:
        self.cls = cls
        self.arguments = dict(arguments)
        self.instance = instance
        self._source = source

    def build(self, *args: Any, **defaults: Any) -> Any:
        """Return the user's object, or else a new one. The user's arguments override `defaults`."""
        if self.instance is not None:
            return self.instance
        try:
            return self.cls(*args, **{**defaults, **self.arguments})
        except TypeError as error:
            raise StrategyError(f"{self} cannot be created: {error}") from error

    def __str__(self) -> str:
        arguments = [f"{key}={_format_argument(value)}" for key, value in self.arguments.items()]
        return "+".join([self._source, *arguments])

    def __repr__(self) -> str:
        return repr(str(self))

    def __eq__(self, other: object) -> bool:
        return isinstance(other, UserPart) and str(self) == str(other)

    def __hash__(self) -> int:
        return hash(str(self))


def as_user_part(value: Any, base_name: str, key: str) -> UserPart:
    """Return the `UserPart` for a text, class, `functools.partial` of a class or object, given for option `key`.

    Args:
        base_name: The class that it must extend, as "module:Name".

    Raises:
        ConfigurationError: If the class cannot be loaded, or does not extend that base.
    """
    if isinstance(value, UserPart):
        return value
    base = _import_class(base_name, key)
    part: UserPart | None
    if isinstance(value, str):
        part = _parse(value, base, key)
    elif isinstance(value, type):
        part = UserPart(value, {}, _source_of(value))
    elif isinstance(value, functools.partial) and isinstance(value.func, type) and not value.args:
        part = UserPart(value.func, value.keywords, _source_of(value.func))
    elif isinstance(value, base):
        part = UserPart(type(value), _arguments_of(value), _source_of(type(value)), value)
    else:
        part = None
    if part is None or not issubclass(part.cls, base):
        raise StrategyError(
            f"{key}={value!r} is invalid; expected a name, or a subclass of {base.__name__}.\n"
            "  to set its arguments, give functools.partial(YourClass, key=value)"
        )
    return part


def _parse(text: str, base: type, key: str) -> UserPart:
    # Most strategies have no part of the user's, and load faster without these.
    from geartrain.common.usercode.loader import load_user_class
    from geartrain.common.usercode.trust_policy import check_code_trusted

    source, *items = re.split(r"\+(?=\w+=)", text)
    arguments = {}
    for item in items:
        name, _, value = item.partition("=")
        arguments[name] = _parse_argument(value)
    location, _, class_name = source.rpartition(":")
    if location.endswith(".py"):
        return UserPart(load_user_class(Path(location), class_name, base, key, StrategyError), arguments, source)
    if location not in sys.modules:
        check_code_trusted(location)
    return UserPart(_import_class(source, key), arguments, source)


def _import_class(source: str, key: str) -> type:
    module_name, _, class_name = source.rpartition(":")
    try:
        cls = getattr(importlib.import_module(module_name), class_name)
    except (ImportError, AttributeError, ValueError, TypeError) as error:
        raise StrategyError(f"{key}={source} cannot be loaded: {error}; expected FILE.py:NAME") from error
    if not isinstance(cls, type):
        raise StrategyError(f"{key}={source} is not a class")
    return cls


def _source_of(cls: type) -> str:
    from geartrain.common.usercode.loader import user_module_path

    location = user_module_path(cls.__module__) or cls.__module__
    if location == "__main__":  # which is another module in a later process
        location = getattr(sys.modules["__main__"], "__file__", location)
    return f"{location}:{cls.__name__}"


def _arguments_of(instance: object) -> dict[str, Any]:
    """Return the constructor's arguments that `instance` keeps as attributes, unless they are the defaults."""
    arguments = {}
    for name, parameter in inspect.signature(type(instance)).parameters.items():
        value = getattr(instance, name, parameter.default)
        if repr(value) != repr(parameter.default):
            arguments[name] = value
    return arguments


def _parse_argument(text: str) -> Any:
    if text in _WORDS:
        return _WORDS[text]
    try:
        return ast.literal_eval(text.replace("/", ","))
    except (ValueError, SyntaxError):
        return text


def _format_argument(value: Any) -> str:
    if value is None or isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, tuple | list):  # a comma would end the option
        return "/".join(_format_argument(item) for item in value)
    return str(value)
