"""Restricted unpickling of files: only allow-listed globals are imported or called."""

from __future__ import annotations

import io
import pickle
from collections.abc import Callable
from typing import Any

_MULTIARRAY_GLOBALS = ("_reconstruct", "scalar")
_NUMERIC_GLOBALS = ("_frombuffer",)  # used for arrays by default in Python 3.14, and on request before
_ALWAYS_ALLOWED = {
    "builtins": ("bytearray", "complex", "frozenset", "range", "set", "slice"),
    "collections": ("Counter", "OrderedDict", "deque"),
    "numpy": ("dtype", "ndarray"),
    "numpy._core.multiarray": _MULTIARRAY_GLOBALS,
    "numpy._core.numeric": _NUMERIC_GLOBALS,
    "numpy.core.multiarray": _MULTIARRAY_GLOBALS,
    "numpy.core.numeric": _NUMERIC_GLOBALS,
}
"""Globals that any pickle may reference."""
_MODULE_ALIASES = {"pathlib._local": "pathlib"}
"""Version-specific module names (Python 3.13), mapped to their portable equivalents."""

GlobalFilter = Callable[[str, str], bool]
"""Predicate on `(module, name)` that allows a global, which must be safe with any arguments."""


def restricted_loads(data: bytes, allowed: GlobalFilter) -> Any:
    """Unpickle `data`. Raises `UnpicklingError` if it is corrupt or references a forbidden global."""
    try:
        return _Unpickler(io.BytesIO(data), allowed).load()
    except pickle.UnpicklingError:
        raise
    except Exception as error:  # corrupt data can raise any exception
        raise pickle.UnpicklingError(f"{type(error).__name__}: {error}") from error


class _Unpickler(pickle.Unpickler):
    def __init__(self, file: io.BytesIO, allowed: GlobalFilter) -> None:
        super().__init__(file)
        self._allowed = allowed

    def find_class(self, module: str, name: str) -> Any:
        module = _MODULE_ALIASES.get(module, module)
        if name not in _ALWAYS_ALLOWED.get(module, ()) and not self._allowed(module, name):
            raise pickle.UnpicklingError(
                f"it names {module}.{name}, which is not plain data; another program may have written it"
            )
        return super().find_class(module, name)
