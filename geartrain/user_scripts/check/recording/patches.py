"""Replaces functions of PyTorch for the rest of a rank's life."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable
from typing import Any


def replaces(owner: object, name: str) -> Callable[[Callable[..., Any]], Callable[..., Any]]:
    """Return a decorator that installs a function as `owner.name`, with the name and signature of the original."""

    def install(function: Callable[..., Any]) -> Callable[..., Any]:
        setattr(owner, name, functools.wraps(getattr(owner, name))(function))
        return function

    return install


def override_argument(owner: object, name: str, parameter: str, value: object) -> None:
    """Make every call of `owner.name` use `value` for `parameter`."""
    original = getattr(owner, name)

    @replaces(owner, name)
    def call_with_value(*args: Any, **kwargs: Any) -> Any:
        call = inspect.signature(original).bind(*args, **kwargs)
        call.arguments[parameter] = value
        return original(*call.args, **call.kwargs)
