"""Keeps Dynamo from tracing our process groups and dispatch modes, which compiled code calls, and detects it."""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from types import CodeType, FunctionType
from typing import Any, TypeVar

import torch
from torch._C._dynamo import eval_frame

CallableT = TypeVar("CallableT", bound=Callable[..., Any])


def is_any_thread_compiling() -> bool:
    """Return whether `torch.compile` is at work. `torch.compiler.is_compiling` misses a lazily compiled backward."""
    # Importing Dynamo takes seconds, and another thread may be in the middle of it.
    handler = getattr(sys.modules.get("torch._dynamo.callback"), "callback_handler", None)
    # Callbacks of our own would not last, because `torch.compiler.reset` removes them.
    return handler is not None and bool(handler._CompilationCallbackHandler__pending_callbacks_counter)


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
