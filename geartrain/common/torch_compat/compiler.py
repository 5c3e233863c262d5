"""Keeps Dynamo from tracing our process groups and dispatch modes, which compiled code calls, and detects it."""

from __future__ import annotations

import sys
import traceback
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from types import CodeType, FunctionType
from typing import Any, TypeVar

import torch
from torch._C._dynamo import eval_frame

CallableT = TypeVar("CallableT", bound=Callable[..., Any])

# Their frames are on the stack while a forward graph is traced, and while any graph is compiled.
_COMPILER_MODULES = ("torch._dynamo.convert_frame", "torch._inductor.compile_fx")


def is_any_thread_compiling() -> bool:
    """Return whether `torch.compile` is at work. `torch.compiler.is_compiling` misses a lazily compiled backward."""
    if _COMPILER_MODULES[0] not in sys.modules:
        return False
    for innermost in sys._current_frames().values():
        if any(frame.f_globals.get("__name__") in _COMPILER_MODULES for frame, _ in traceback.walk_stack(innermost)):
            return True
    return False


def disable_compile(target: CallableT) -> CallableT:
    """Decorator that makes `torch.compile` skip a function, or all methods of a class, and their callees."""
    for function in list(vars(target).values()) if isinstance(target, type) else [target]:
        if isinstance(function, FunctionType):
            _skip_code_in_dynamo(function.__code__)
            untyped: Any = function
            untyped._torchdynamo_disable = True  # checked when compiled code calls the function by name
    return target


def without_compilation() -> AbstractContextManager[object]:
    """Return a context manager in which compiled functions run eagerly."""
    if "torch._dynamo" not in sys.modules:  # then nothing is compiled, and importing it takes seconds
        return nullcontext()
    stance: AbstractContextManager[object] = torch.compiler.set_stance("force_eager")
    return stance


def _skip_code_in_dynamo(code: CodeType) -> None:
    """Make Dynamo skip a code object and the functions nested in it."""
    actions: Any = eval_frame._FrameAction
    eval_frame.set_code_exec_strategy(code, eval_frame._FrameExecStrategy(actions.SKIP, actions.SKIP))
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            _skip_code_in_dynamo(constant)
