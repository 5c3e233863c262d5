"""What a user's own Python file defines: a class or function, by "path/to/file.py:Name", the same in every process."""

from __future__ import annotations

import functools
import hashlib
import importlib.util
import sys
from collections.abc import Callable
from pathlib import Path
from types import FunctionType, ModuleType
from typing import Any, TypeVar

from geartrain.common.errors import ConfigurationError, UnknownName
from geartrain.common.read import fingerprint, note
from geartrain.common.usercode.exit_guard import exits_raise
from geartrain.common.usercode.stack_frames import is_users, places_of_error
from geartrain.common.usercode.trust import check_may_run

_Kind = TypeVar("_Kind")


def own_class(
    path: Path, class_name: str, base: type[_Kind], what: str, error: type[ConfigurationError]
) -> type[_Kind]:
    """The class of a file.

    Args:
        path: of the file, which is run once as long as it stays the same.
        class_name: a subclass of `base` that it defines.
        what: what such a class is, for messages ("task").
        error: raised when the file cannot be used; UnknownName when it has no such class, ConfigurationError when data
            names the file, see `geartrain.common.usercode.trust`.
    """
    module = _imported(path, class_name, what, error)
    found = getattr(module, class_name, None)
    if isinstance(found, type) and issubclass(found, base):
        return found
    own = [value for value in vars(module).values() if isinstance(value, type) and issubclass(value, base)]
    raise UnknownName(f"{what} in {str(path)!r}", class_name, [kind.__name__ for kind in own if _is_of(kind, module)])


def own_function(path: Path, name: str, what: str, error: type[ConfigurationError]) -> Callable[..., Any]:
    """The function of a file, or anything else in it that can be called; arguments and errors as for `own_class`."""
    module = _imported(path, name, what, error)
    found = getattr(module, name, None)
    if callable(found):
        known: Callable[..., Any] = found
        return known
    own = [key for key, value in vars(module).items() if isinstance(value, FunctionType) and _is_of(value, module)]
    raise UnknownName(f"function in {str(path)!r}", name, own)


def _imported(path: Path, name: str, what: str, error: type[ConfigurationError]) -> ModuleType:
    if not path.is_file():
        raise error(f"there is no file {str(path)!r} to take the {what} {name!r} from")
    check_may_run(str(path), path)
    full = path.resolve()
    try:
        with exits_raise():
            module, helpers = _module(full, fingerprint(full))
    except SystemExit as leaving:
        raise error(
            f"{str(path)!r} cannot be imported: it exits with status {leaving.code or 0}; what it does as a program "
            'belongs under `if __name__ == "__main__":`'
        ) from leaving
    except Exception as problem:
        where = next((f" at line {line}" for name, line, _ in places_of_error(problem)[::-1] if Path(name) == full), "")
        raise error(f"{str(path)!r} cannot be imported: {type(problem).__name__}{where}: {problem}") from problem
    for file in (path, *helpers):
        note(file)
    return module


def _is_of(kind: type | FunctionType, module: ModuleType) -> bool:
    return kind.__module__ == module.__name__


@functools.cache
def _module(path: Path, content: str) -> tuple[ModuleType, tuple[Path, ...]]:
    """The module of a file with that content, and the files of the user's own that it imported."""
    digest = hashlib.blake2b(str(path).encode(), digest_size=4).hexdigest()
    module_name = f"geartrain_own_{path.stem}_{digest}"
    spec = importlib.util.spec_from_file_location(module_name, path)
    if spec is None or spec.loader is None:
        raise ImportError("it is not a Python file")
    module = importlib.util.module_from_spec(spec)
    before = set(sys.modules)
    sys.modules[module_name] = module  # what the file defines must be found again when it is unpickled
    spec.loader.exec_module(module)
    files = [getattr(sys.modules[name], "__file__", None) for name in set(sys.modules) - before - {module_name}]
    return module, tuple(sorted(Path(file) for file in files if file and is_users(file)))
