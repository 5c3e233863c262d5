"""Lets public functions take `ranks=` for `workers=`, as commands take `--ranks` for `--workers`."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import ParamSpec, TypeVar

from geartrain.common.errors import ConfigurationError

_Params = ParamSpec("_Params")
_Result = TypeVar("_Result")


def accepts_ranks(function: Callable[_Params, _Result]) -> Callable[_Params, _Result]:
    """Decorate a function with a `workers` argument, so that it also accepts the name `ranks`."""

    @functools.wraps(function)
    def call(*args: _Params.args, **kwargs: _Params.kwargs) -> _Result:
        if "ranks" in kwargs:
            if "workers" in kwargs:
                raise ConfigurationError("ranks is another name for workers; give only one of them")
            kwargs["workers"] = kwargs.pop("ranks")
        return function(*args, **kwargs)

    return call
