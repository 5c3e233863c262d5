"""Pickles that come from files: they may name a few kinds of values, and nothing else is looked up, made or called."""

from __future__ import annotations

import io
import pickle
from collections.abc import Callable
from typing import Any

_NUMBERS = ("_reconstruct", "scalar")
_ARRAYS = ("_frombuffer",)  # how Python 3.14 pickles arrays, and earlier ones if they are told to
_SIMPLE = {
    "builtins": ("bytearray", "complex", "frozenset", "range", "set", "slice"),
    "collections": ("Counter", "OrderedDict", "deque"),
    "numpy": ("dtype", "ndarray"),
    "numpy._core.multiarray": _NUMBERS,
    "numpy._core.numeric": _ARRAYS,
    "numpy.core.multiarray": _NUMBERS,
    "numpy.core.numeric": _ARRAYS,
}
"""What every pickle may name."""
_MOVED = {"pathlib._local": "pathlib"}
"""Names of modules in pickles that only some releases of Python know (3.13), and where all of them have the same."""

Allowed = Callable[[str, str], bool]
"""(module, name) -> whether a pickle may name it. What it returns True for must be harmless with any arguments."""


def load_plain(data: bytes, allowed: Allowed) -> Any:
    """The value in a pickle; UnpicklingError if it names anything that is not allowed, or is damaged."""
    try:
        return _Unpickler(io.BytesIO(data), allowed).load()
    except pickle.UnpicklingError:
        raise
    except Exception as error:  # what a damaged one leads to is anybody's guess
        raise pickle.UnpicklingError(f"{type(error).__name__}: {error}") from error


class _Unpickler(pickle.Unpickler):
    def __init__(self, file: io.BytesIO, allowed: Allowed) -> None:
        super().__init__(file)
        self._allowed = allowed

    def find_class(self, module: str, name: str) -> Any:
        module = _MOVED.get(module, module)
        if name not in _SIMPLE.get(module, ()) and not self._allowed(module, name):
            raise pickle.UnpicklingError(
                f"it names {module}.{name}, which is not plain data; another program may have written it"
            )
        return super().find_class(module, name)
