"""Loads a class or function given as "path/to/file.py:Name", consistently across processes."""

from __future__ import annotations

import functools
import hashlib
import importlib.util
import sys
from collections.abc import Callable
from pathlib import Path
from types import FunctionType, ModuleType
from typing import Any, TypeVar

from geartrain.common.errors import ConfigurationError, UnknownNameError
from geartrain.common.input_files import file_checksum, record_input_file
from geartrain.common.usercode.exit_guard import intercept_os_exit
from geartrain.common.usercode.stack_frames import is_user_file, user_traceback
from geartrain.common.usercode.trust_policy import check_code_trusted

_T = TypeVar("_T")
_MODULE_PREFIX = "geartrain_own_"
_import_folders: list[Path] = []


def load_user_class(
    path: Path, class_name: str, base: type[_T], description: str, error: type[ConfigurationError]
) -> type[_T]:
    """Load a subclass of `base` from a user's Python file.

    Args:
        path: The file. It is executed once, and again only if its content changes.
        class_name: Name of the class.
        description: The kind of class, for error messages, e.g. "task".
        error: Exception class to raise if the file cannot be imported.

    Raises:
        UnknownNameError: If the file defines no such class.
        ConfigurationError: If the file is not trusted; see `geartrain.common.usercode.trust_policy`.
    """
    module = import_user_file(path, class_name, description, error)
    obj = getattr(module, class_name, None)
    if isinstance(obj, type) and issubclass(obj, base):
        return obj
    candidates = [value for value in vars(module).values() if isinstance(value, type) and issubclass(value, base)]
    raise UnknownNameError(
        f"{description} in {str(path)!r}",
        class_name,
        [definition.__name__ for definition in candidates if _is_defined_in(definition, module)],
    )


def load_user_function(path: Path, name: str, description: str, error: type[ConfigurationError]) -> Callable[..., Any]:
    """Load a callable from a user's Python file. See `load_user_class` for arguments and errors."""
    module = import_user_file(path, name, description, error)
    obj = getattr(module, name, None)
    if callable(obj):
        function: Callable[..., Any] = obj
        return function
    candidates = [
        key for key, value in vars(module).items() if isinstance(value, FunctionType) and _is_defined_in(value, module)
    ]
    raise UnknownNameError(f"function in {str(path)!r}", name, candidates)


def import_user_file(path: Path, name: str, description: str, error: type[ConfigurationError]) -> ModuleType:
    """Import the user's file that defines `name`. See `load_user_class` for arguments and errors.

    As with `python FILE`, the file can import the modules next to it.
    """
    if not path.is_file():
        raise error(f"cannot load the {description} {name!r}: the file {str(path)!r} does not exist")
    check_code_trusted(str(path), path)
    resolved_path = path.resolve()
    add_import_folder(resolved_path.parent)
    try:
        with intercept_os_exit():
            module, imported_files = _load_module(resolved_path, file_checksum(resolved_path))
    except SystemExit as exit_error:
        raise error(
            f"{str(path)!r} cannot be imported: it exits with status {exit_error.code or 0}; "
            'move its script code under `if __name__ == "__main__":`'
        ) from exit_error
    except Exception as problem:
        location = next(
            (f" at line {line}" for name, line, _ in user_traceback(problem)[::-1] if Path(name) == resolved_path), ""
        )
        raise error(f"{str(path)!r} cannot be imported: {type(problem).__name__}{location}: {problem}") from problem
    for file in (path, *imported_files):
        record_input_file(file)
    return module


def add_import_folder(folder: Path) -> None:
    """Make the modules in the folder of a user's file importable."""
    if folder not in _import_folders:
        _import_folders.append(folder)
    if str(folder) not in sys.path:
        sys.path.insert(0, str(folder))


def import_folders() -> list[Path]:
    """Return the folders given to `add_import_folder`, which other processes need to unpickle the user's objects."""
    return [folder for folder in _import_folders if str(folder) in sys.path]


def user_module_path(module_name: str | None) -> Path | None:
    """Return the file of a module that `import_user_file` loaded, or None for any other module."""
    if module_name and module_name.startswith(_MODULE_PREFIX):
        return Path(str(sys.modules[module_name].__file__))
    return None


def _is_defined_in(definition: type | FunctionType, module: ModuleType) -> bool:
    return definition.__module__ == module.__name__


@functools.cache
def _load_module(path: Path, content_hash: str) -> tuple[ModuleType, tuple[Path, ...]]:
    """Import a file, cached by content hash. Return the module and the other user files that it imported."""
    digest = hashlib.blake2b(str(path).encode(), digest_size=4).hexdigest()
    module_name = f"{_MODULE_PREFIX}{path.stem}_{digest}"
    spec = importlib.util.spec_from_file_location(module_name, path)
    if spec is None or spec.loader is None:
        raise ImportError("it is not a Python file")
    module = importlib.util.module_from_spec(spec)
    modules_before = set(sys.modules)
    sys.modules[module_name] = module  # needed to unpickle the classes that it defines
    spec.loader.exec_module(module)
    files = [getattr(sys.modules[name], "__file__", None) for name in set(sys.modules) - modules_before - {module_name}]
    return module, tuple(sorted(Path(file) for file in files if file and is_user_file(file)))
