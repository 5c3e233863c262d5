"""Models that cannot be traced on shapes alone: which line of the user's stops it, and what to do.

A traced step has tensors with shapes and no numbers. What a model does may depend on shapes; it may not depend on
values.
"""

from __future__ import annotations

import linecache
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from geartrain.common.errors import GeartrainError, TaskError
from geartrain.common.usercode.stack_frames import is_users, places_of_error

_VALUES = (
    "cannot be called on meta tensors",
    "Cannot copy out of meta tensor",
    "convert meta device type tensor to numpy",
)
_SIZES = ("raises unimplemented by default", "aten::_unique", "repeat_interleave a meta tensor without output_size")
_BRANCHES = ("if ", "elif ", "while ", "assert ")


@contextmanager
def explained(name: str) -> Iterator[None]:
    """Around what runs a model on shapes alone: its errors become a TaskError with the line that they come from.

    Args:
        name: of the model, for messages about what has no line of the user's.
    """
    try:
        yield
    except GeartrainError:
        raise
    except Exception as error:
        place, text = _line(error)
        raise TaskError(f"{place or name}: {_reason(error, text)}") from error


def _line(error: Exception) -> tuple[str, str]:
    """("file.py:41", "the text of that line") of the innermost one that is the user's own, if any."""
    found = [place for place in places_of_error(error) if is_users(place[0])]
    if not found:
        return "", ""
    filename, line, _ = found[-1]
    return f"{Path(filename).name}:{line}", linecache.getline(filename, line).strip()


def _reason(error: Exception, text: str) -> str:
    message = str(error)
    if "overflow" in message:
        return (
            f"a tensor of this step would be larger than any memory; give smaller options ({message.splitlines()[0]})"
        )
    shown = f'"{text}" ' if text else "it "
    if any(part in message for part in _VALUES):
        if text.startswith(_BRANCHES):
            return (
                f"{shown}decides by the values of a tensor, and a traced step has shapes only; "
                "use torch.where, or give the branch as an option"
            )
        return (
            f"{shown}takes a number out of a tensor, and a traced step has shapes only; "
            "keep it a tensor, or give the number as an option"
        )
    if any(part in message for part in _SIZES):
        return (
            f"{shown}has a result whose size depends on the values of a tensor, and a traced step has shapes only; "
            "use a mask of fixed size (torch.where, multiplication), or give the size as an option"
        )
    return (
        f"{shown}fails on a step of shapes alone: {type(error).__name__}: {message.splitlines()[0] if message else ''}"
    )
