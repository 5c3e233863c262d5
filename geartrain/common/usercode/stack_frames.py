"""Finds user code on the call stack, skipping Python, PyTorch, installed packages and geartrain.

Errors in user code are reported with their source line; see `report_user_errors`.
"""

from __future__ import annotations

import importlib.util
import linecache
import os
import sys
import sysconfig
import traceback
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import lru_cache
from pathlib import Path
from types import FrameType

from geartrain.common.errors import GeartrainError, TaskError

SourceLocation = tuple[str, int, str]
"""A `(filename, line number, function name)` tuple."""

_PACKAGE_DIR = str(Path(__file__).resolve().parents[2]) + os.sep
_TRAINING_FOLDERS = ("attach", "checkpoint", "comm", "core", "integrations", "papers", "strategies", "tasks")
_TRAINING_CODE_PATHS = (
    *(_PACKAGE_DIR + name + os.sep for name in _TRAINING_FOLDERS),
    _PACKAGE_DIR + os.path.join("trainer", "loop") + os.sep,
)
_CONTEXT_FILE = _PACKAGE_DIR + os.path.join("core", "context.py")
_ENTRY_POINTS: set[tuple[str, str]] = set()
"""The file and the name of each function at which a reported stack begins."""
_TORCH_SPEC = importlib.util.find_spec("torch")  # locates it without importing it
_TORCH_DIRS = (str(Path(_TORCH_SPEC.origin or "").resolve().parent) + os.sep,) if _TORCH_SPEC else ()
_STDLIB_DIR = str(Path(sysconfig.get_path("stdlib")).resolve()) + os.sep
# An environment may also use the packages of the system, of the user or of another environment.
_SITE_PACKAGES_DIRS = tuple(
    str(Path(path).resolve()) + os.sep
    for path in (sysconfig.get_path("purelib"), sysconfig.get_path("platlib"), *sys.path)
    if path.endswith(("site-packages", "dist-packages"))
)
_LIBRARY_DIRS = (_PACKAGE_DIR, *_TORCH_DIRS, _STDLIB_DIR, *_SITE_PACKAGES_DIRS)


# A launch asks about every loaded module in turn. With Transformers, a cache of a few thousand would never hit.
@lru_cache(maxsize=2**15)
def _resolve_filename(filename: str) -> str:
    if filename.startswith("<"):
        return filename
    if os.path.islink(filename):
        return os.path.realpath(filename)
    folder, name = os.path.split(filename)
    return os.path.join(_resolve_folder(folder), name)


@lru_cache(maxsize=4096)
def _resolve_folder(folder: str) -> str:
    """A script may have imported thousands of modules, but from far fewer folders."""
    return os.path.realpath(folder)


def is_user_file(filename: str) -> bool:
    """Return whether a file is user code rather than part of Python or an installed package."""
    name = _resolve_filename(filename)
    return not name.startswith(("<", *_LIBRARY_DIRS))


def is_geartrain_file(filename: str) -> bool:
    """Return whether a file belongs to geartrain."""
    return _resolve_filename(filename).startswith(_PACKAGE_DIR)


def is_torch_file(filename: str, *prefixes: str) -> bool:
    """Return whether a file belongs to PyTorch, and its path there starts with a prefix such as "distributed/"."""
    paths = tuple(folder + prefix.replace("/", os.sep) for folder in _TORCH_DIRS for prefix in prefixes)
    return _resolve_filename(filename).startswith(paths)


def register_entry_point(function: Callable[..., object]) -> None:
    """Mark `function` as a launcher of user code, so that reported stack traces omit it and its callers."""
    _ENTRY_POINTS.add((function.__code__.co_filename, function.__code__.co_name))


def source_locations(frames: Iterable[tuple[FrameType, int]]) -> list[SourceLocation]:
    """Return the locations of what `traceback.walk_stack` or `traceback.walk_tb` yields."""
    return [(frame.f_code.co_filename, line or 0, frame.f_code.co_name) for frame, line in frames]


def user_stack(stack: Sequence[SourceLocation]) -> Sequence[SourceLocation]:
    """Return the user-code locations of a stack, innermost last, or one geartrain location if there are none."""
    starts = [index + 1 for index, (filename, _, name) in enumerate(stack) if (filename, name) in _ENTRY_POINTS]
    return _filter_user_locations(stack[max(starts, default=0) :])


def user_traceback(error: BaseException) -> Sequence[SourceLocation]:
    """Return the user-code locations in the traceback of `error`, innermost last."""
    return _filter_user_locations(source_locations(traceback.walk_tb(error.__traceback__)))


@contextmanager
def report_user_errors() -> Iterator[None]:
    """Convert exceptions from a user's task, model or strategy into a `TaskError` that names the line.

    An exception with no user file in its traceback is a geartrain bug and propagates unchanged.
    """
    try:
        yield
    except (Exception, SystemExit) as error:
        user_error = as_user_error(error)
        if user_error is None:
            raise
        raise user_error from error


def as_user_error(error: BaseException) -> TaskError | None:
    """Return a `TaskError` naming the user's line that raised. None for geartrain errors or without user frames."""
    user_locations = [location for location in user_traceback(error) if is_user_file(location[0])]
    if isinstance(error, GeartrainError) or not user_locations:
        return None
    return TaskError(
        f"{format_source_location(user_locations[-1])}\n"
        f"  raised {type(error).__name__}: {error}\n"
        "  fix the error and try again"
    )


def _filter_user_locations(locations: Sequence[SourceLocation]) -> Sequence[SourceLocation]:
    return [location for location in locations if is_user_file(location[0])] or _innermost_geartrain_location(locations)


def _innermost_geartrain_location(locations: Sequence[SourceLocation]) -> Sequence[SourceLocation]:
    """Return the innermost stack location in geartrain's strategies, tasks or training loop.

    Error messages point there when the stack has no user code. Frames of the execution engines are skipped.
    """
    names = [_resolve_filename(location[0]) for location in locations]
    package_locations = [
        location
        for location, name in zip(locations, names, strict=True)
        if name.startswith(_TRAINING_CODE_PATHS) and name != _CONTEXT_FILE
    ]
    return package_locations[-1:] or locations[-1:]


def format_source_location(location: SourceLocation) -> str:
    """Format a location as `file:line in function: source`."""
    filename, line, function = location
    return f"{filename}:{line} in {function}: {linecache.getline(filename, line or 0).strip()}"


def innermost_user_location(stack: Sequence[SourceLocation]) -> str:
    """Return the innermost user-code location as a string, or "" if the stack is empty."""
    locations = user_stack(stack)
    return format_source_location(locations[-1]) if locations else ""
