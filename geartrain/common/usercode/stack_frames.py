"""Where a thread stands in the user's own program: not in PyTorch, Python, an installed package or geartrain.

What a user's own file raises is told with its line; see `users_code`.
"""

from __future__ import annotations

import inspect
import linecache
import os
import sys
import sysconfig
import traceback
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import lru_cache
from pathlib import Path
from types import CodeType, FrameType

import torch

from geartrain.common.errors import GeartrainError, TaskError

Place = tuple[str, int, str]
"""File, line, function."""

_OURS = str(Path(__file__).resolve().parents[2]) + os.sep
_MACHINERY = tuple(
    _OURS + os.path.join(*part)
    for part in (("engines", ""), ("common", "torch_compat", ""), ("training", "core", "context.py"))
)
_UNSHARED = 3
"""References to a function's variables that only its frame and whoever looks have."""
_BEGINNINGS: set[CodeType] = set()
_LIBRARIES = (
    _OURS,
    str(Path(torch.__file__ or "").resolve().parent) + os.sep,
    *(str(Path(sysconfig.get_path(name)).resolve()) + os.sep for name in ("stdlib", "purelib", "platlib")),
)


@lru_cache(maxsize=4096)
def _resolved(filename: str) -> str:
    return filename if filename.startswith("<") else str(Path(filename).resolve())


def is_users(filename: str) -> bool:
    """Whether a file is the user's own."""
    name = _resolved(filename)
    return not name.startswith("<") and not name.startswith(_LIBRARIES)


def is_ours(filename: str) -> bool:
    """Whether a file belongs to this package."""
    return _resolved(filename).startswith(_OURS)


def program_begins_in(function: Callable[..., object]) -> None:
    """What stands outside a call of this function is no part of the user's program: it is what started it."""
    _BEGINNINGS.add(function.__code__)


def places(frame: FrameType | None) -> Sequence[Place]:
    """The user's own places from a frame outwards, innermost last; where there are none, see `_innermost_of_ours`."""
    found: list[Place] = []
    while frame is not None and frame.f_code not in _BEGINNINGS:
        found.append((frame.f_code.co_filename, frame.f_lineno, frame.f_code.co_name))
        frame = frame.f_back
    return _users(found[::-1])


def whole_numbers(frame: FrameType | None, most: int = 32) -> dict[str, int]:
    """The whole numbers that the innermost function of the user's program knows by name, loop counters among them."""
    while frame is not None and frame.f_code not in _BEGINNINGS:
        if is_users(frame.f_code.co_filename):
            found = [(name, value) for name, value in variables(frame) if type(value) is int]
            return dict(found[:most])
        frame = frame.f_back
    return {}


def is_function(frame: FrameType) -> bool:
    """Whether the frame's variables are those of a function, not of a module, a class or code that is evaluated."""
    return bool(frame.f_code.co_flags & inspect.CO_OPTIMIZED)


def variables(frame: FrameType) -> list[tuple[str, object]]:
    """Names and values of a frame's variables, none of which lives longer because somebody looked."""
    known = frame.f_locals
    found = list(known.items())
    # Until Python 3.12 a function's are a copy that stays with the frame; later ones are a view, and nothing stays.
    if is_function(frame) and isinstance(known, dict) and sys.getrefcount(known) <= _UNSHARED:
        known.clear()
    return found


def called_from(frame: FrameType | None, *names: str) -> bool:
    """Whether a function of these last parts of a path (folders, file) is among the callers."""
    ending = os.sep.join(("", *names))
    while frame is not None:
        if frame.f_code.co_filename.endswith(ending):
            return True
        frame = frame.f_back
    return False


def places_of_error(error: BaseException) -> Sequence[Place]:
    """The user's own places through which an error came, innermost last."""
    return _users([(f.filename, f.lineno or 0, f.name) for f in traceback.extract_tb(error.__traceback__)])


@contextmanager
def users_code() -> Iterator[None]:
    """Around what may call a user's own task, model or strategy: its errors become a TaskError that names the line.

    An error that came through no file of the user's is a mistake of ours and stays as it is.
    """
    try:
        yield
    except (Exception, SystemExit) as error:
        theirs = users_error(error)
        if theirs is None:
            raise
        raise theirs from error


def users_error(error: BaseException) -> TaskError | None:
    """An error that came through a file of the user's, told with its line; None for others, and for errors of ours."""
    through = [place for place in places_of_error(error) if is_users(place[0])]
    if isinstance(error, GeartrainError) or not through:
        return None
    return TaskError(
        f"{place_text(through[-1])}\n  raised {type(error).__name__}: {error}\n  correct it, and try again"
    )


def _users(found: Sequence[Place]) -> Sequence[Place]:
    return [place for place in found if is_users(place[0])] or _innermost_of_ours(found)


def _innermost_of_ours(found: Sequence[Place]) -> Sequence[Place]:
    """The innermost place in a method, a task or the loop, rather than in what runs ranks."""
    names = [_resolved(place[0]) for place in found]
    ours = [
        place
        for place, name in zip(found, names, strict=True)
        if name.startswith(_OURS) and not name.startswith(_MACHINERY)
    ]
    return ours[-1:] or found[-1:]


def place_text(place: Place) -> str:
    """`file:line in function: source`."""
    filename, line, function = place
    return f"{filename}:{line} in {function}: {linecache.getline(filename, line).strip()}"


def innermost(frame: FrameType | None) -> str:
    """The innermost of the user's own places, as text; empty where there is no frame."""
    found = places(frame)
    return place_text(found[-1]) if found else ""
