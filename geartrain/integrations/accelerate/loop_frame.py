"""The function that contains a script's training loop, and the counters that it keeps in its variables."""

from __future__ import annotations

import ctypes
import dis
import inspect
import sys
import traceback
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from types import CodeType, FrameType, SimpleNamespace
from typing import Any

from torch import Tensor

_HAS_LIVE_LOCALS = sys.version_info >= (3, 13)  # before, a function's `f_locals` is a copy
_MAX_COUNT = 2**63


def current_stack() -> list[FrameType]:
    """Return the frames of the caller, from the innermost one."""
    return [frame for frame, _ in traceback.walk_stack(sys._getframe(1))]


@contextmanager
def variables_of(frame: FrameType) -> Iterator[Any]:
    """Give the frame's variables by name. A copy is emptied afterwards, since it would keep a batch's tensors alive."""
    variables = frame.f_locals
    try:
        yield variables
    finally:
        if not _HAS_LIVE_LOCALS and frame.f_code.co_flags & inspect.CO_OPTIMIZED:
            variables.clear()


def read_numbers(frame: FrameType) -> dict[str, float]:
    """Return the integers and floats among the variables, and as "owner.name" those of the script's own objects."""
    with variables_of(frame) as variables:
        values = dict(variables)
    for owner, attributes in _find_owners(frame, values).items():
        values |= {f"{owner}.{name}": value for name, value in attributes.items()}
    return {
        name: value if type(value) is int else float(value)  # NumPy's is a subclass
        for name, value in values.items()
        if (type(value) is int or issubclass(type(value), float)) and abs(value) < _MAX_COUNT
    }


def read_scalar_tensors(frame: FrameType) -> dict[str, Tensor]:
    """Return the variables that could be losses, or their sums."""
    with variables_of(frame) as variables:
        return {
            name: value
            for name, value in variables.items()
            if type(value) is Tensor and value.ndim == 0 and value.is_floating_point()
        }


def _find_owners(frame: FrameType, variables: Mapping[str, Any]) -> dict[str, dict[str, Any]]:
    owners = {"global": frame.f_globals} if frame.f_code.co_flags & inspect.CO_OPTIMIZED else {}
    for name, value in variables.items():
        kind = type(value)
        is_own = (
            name == "self"
            or kind is SimpleNamespace
            or kind.__module__ in ("__main__", frame.f_globals.get("__name__"))
        )
        if is_own and kind.__dictoffset__ and not issubclass(kind, type):
            owners[name] = vars(value)
    return owners


def find_frame(code: CodeType) -> FrameType | None:
    """Return the innermost caller that runs `code`."""
    return next((frame for frame in current_stack() if frame.f_code is code), None)


def assign_variables(frame: FrameType, values: Mapping[str, Any]) -> None:
    """Change variables of a running frame, as a debugger would. Names are those of `read_numbers`."""
    if not values:
        return
    with variables_of(frame) as variables:
        owners = _find_owners(frame, variables)
        for name, value in values.items():
            owner, _, key = name.rpartition(".")
            place = owners[owner] if owner else variables
            place[key] = type(place[key])(value) if isinstance(place[key], float) else value  # NumPy's has methods
        if not _HAS_LIVE_LOCALS:
            ctypes.pythonapi.PyFrame_LocalsToFast(ctypes.py_object(frame), ctypes.c_int(0))


class LoopNumbers:
    """The loop's numbers, such as `global_step`, `epoch` or a weight that depends on it, as state of the job.

    So a void iteration leaves the counters as they were, and other nodes get the main node's numbers.

    Args:
        is_main: There, only integers are assigned. Its sums of losses must keep every pass, as `LoggedValues` does.
    """

    def __init__(self, code: CodeType, *, is_main: bool) -> None:
        self._code = code
        self._is_main = is_main

    def state_dict(self) -> dict[str, float]:
        """Return them, if the loop is among the callers."""
        frame = find_frame(self._code)
        return {} if frame is None else read_numbers(frame)

    def load_state_dict(self, state: Mapping[str, float]) -> None:
        """Assign those that this loop has too."""
        changed = {name: state[name] for name, own in self.state_dict().items() if state.get(name, own) != own}
        if self._is_main:
            changed = {name: value for name, value in changed.items() if type(value) is int}
        if (frame := find_frame(self._code)) is not None:
            assign_variables(frame, changed)


class ReadVariables:
    """Notes which variables a running frame reads, until `close`. Under a debugger, all count as read."""

    def __init__(self, frame: FrameType) -> None:
        self._frame = frame
        self._loads = {
            each.offset: each.argval if isinstance(each.argval, tuple) else (each.argval,)
            for each in dis.get_instructions(frame.f_code)
            if any(kind in each.opname for kind in ("LOAD_FAST", "LOAD_NAME", "LOAD_DEREF", "LOAD_GLOBAL"))
        }
        self._is_tracing = sys.gettrace() is None
        self._offsets = set[int]() if self._is_tracing else set(self._loads)
        if self._is_tracing:
            frame.f_trace = self._note
            frame.f_trace_opcodes = True
            sys.settrace(_ignore_call)

    def _note(self, frame: FrameType, event: str, argument: Any) -> Any:
        self._offsets.add(frame.f_lasti)
        return self._note

    def __contains__(self, name: str) -> bool:
        return any(name in self._loads.get(offset, ()) for offset in self._offsets)

    def close(self) -> None:
        """Stop watching."""
        if self._is_tracing:
            self._is_tracing = False
            sys.settrace(None)
            self._frame.f_trace = None
            self._frame.f_trace_opcodes = False


def _ignore_call(frame: FrameType, event: str, argument: Any) -> None:
    """Python follows a frame only while the thread has some trace function."""


def assign_at_next_line(frame: FrameType, name: str, value: int) -> None:
    """Replace a value that the frame's `for` statement is about to store. A debugger prevents that."""
    if sys.gettrace() is not None:
        return

    def assign(frame: FrameType, event: str, argument: Any) -> None:
        frame.f_locals[name] = value  # Python writes it back after a trace function
        frame.f_trace = None
        sys.settrace(None)

    frame.f_trace = assign
    sys.settrace(_ignore_call)


def first_target(code: CodeType, offset: int) -> str | None:
    """Return `index` for a statement `for index, batch in ...`, which gets its next item at `offset`."""
    following = (each for each in dis.get_instructions(code) if each.offset > offset and each.opname != "EXTENDED_ARG")
    unpack, store = next(following), next(following)
    if unpack.opname != "UNPACK_SEQUENCE" or not store.opname.startswith("STORE_"):
        return None
    return str(store.argval[0] if isinstance(store.argval, tuple) else store.argval)


def is_in_for_statement(code: CodeType, offset: int) -> bool:
    """Return whether the instruction at `offset` gets the next item of a `for` statement."""
    return dis.opname[code.co_code[offset]] == "FOR_ITER"
