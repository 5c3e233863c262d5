"""Texts name what they are about as its reader knows it: they are written with flags, and Python reads arguments.

--checkpoint-every needs a folder to write to       on the command line
checkpoint_every needs a folder to write to         from Python
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from geartrain.common.errors import GeartrainError

_FLAG = re.compile(r"--([a-z]+(?:-[a-z]+)*)")
_NAMES = {"ranks": "workers"}

_flags_known: ContextVar[bool] = ContextVar("flags_known", default=False)


@contextmanager
def flags_known() -> Iterator[None]:
    """Around a command: whoever reads its errors gave flags."""
    before = _flags_known.set(True)
    try:
        yield
    finally:
        _flags_known.reset(before)


@contextmanager
def python_words() -> Iterator[None]:
    """Around a function that Python users call, or as its decorator."""
    try:
        yield
    except GeartrainError as error:
        if not _flags_known.get():
            error.args = (as_arguments(str(error)), *error.args[1:])
        raise


def as_arguments(text: str) -> str:
    """A text with `checkpoint_every` for `--checkpoint-every`."""

    def argument(flag: re.Match[str]) -> str:
        name = flag[1].replace("-", "_")
        return _NAMES.get(name, name)

    return _FLAG.sub(argument, text)
