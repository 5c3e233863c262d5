"""Error messages that point to the user code that cannot be traced, and suggest a fix.

Tracing runs on meta tensors, so a model may depend on tensor shapes but not on values.
"""

from __future__ import annotations

import linecache
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from geartrain.common.errors import GeartrainError, TaskError
from geartrain.common.usercode.stack_frames import is_user_file, user_traceback

_VALUE_ACCESS_ERRORS = (
    "cannot be called on meta tensors",
    "Cannot copy out of meta tensor",
    "convert meta device type tensor to numpy",
)
_DYNAMIC_SHAPE_ERRORS = (
    "raises unimplemented by default",
    "aten::_unique",
    "repeat_interleave a meta tensor without output_size",
)
_BRANCH_KEYWORDS = ("if ", "elif ", "while ", "assert ")


@contextmanager
def explain_trace_errors(name: str) -> Iterator[None]:
    """Convert errors raised on meta tensors into a `TaskError` that names the offending line.

    Args:
        name: Model name, shown if the traceback contains no user code.
    """
    try:
        yield
    except GeartrainError:
        raise
    except Exception as error:
        location, text = _user_source_line(error)
        raise TaskError(f"{location or name}: {_explain_failure(error, text)}") from error


def _user_source_line(error: Exception) -> tuple[str, str]:
    """Return `("file.py:41", source text)` for the innermost user frame, or two empty strings."""
    user_frames = [location for location in user_traceback(error) if is_user_file(location[0])]
    if not user_frames:
        return "", ""
    filename, line, _ = user_frames[-1]
    return f"{Path(filename).name}:{line}", linecache.getline(filename, line).strip()


def _explain_failure(error: Exception, text: str) -> str:
    message = str(error)
    if "overflow" in message:
        return f"a tensor of this step is too large to allocate; use smaller sizes ({message.splitlines()[0]})"
    subject = f'"{text}" ' if text else "it "
    if any(part in message for part in _VALUE_ACCESS_ERRORS):
        if text.startswith(_BRANCH_KEYWORDS):
            return (
                f"{subject}branches on the values of a tensor, but tracing uses meta tensors; "
                "use torch.where, or select the branch with an option"
            )
        return (
            f"{subject}reads a number from a tensor, but tracing uses meta tensors; "
            "keep it a tensor, or pass the number as an option"
        )
    if any(part in message for part in _DYNAMIC_SHAPE_ERRORS):
        return (
            f"{subject}has a result whose size depends on the values of a tensor, but tracing uses meta tensors; "
            "use a mask of fixed size (torch.where, multiplication), or pass the size as an option"
        )
    return f"{subject}fails on meta tensors: {type(error).__name__}: {message.splitlines()[0] if message else ''}"
