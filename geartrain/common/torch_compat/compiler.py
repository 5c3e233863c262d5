"""What our own code needs of `torch.compile`, private names included; checked against PyTorch 2.12 to 2.14.

* `never_compiled`, `leave_package`: groups, clocks and dispatch modes in Python run in the middle of compiled code,
  which must not look into them.
* `compiler_changes`: when something compiles, and which kernels compiled code runs. Dispatch modes see the operations
  that stay calls of PyTorch's library, matrix products above all, but not those that are fused into new kernels.
"""

from __future__ import annotations

import functools
import re
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from types import CodeType, FunctionType
from typing import Any, TypeVar

from torch._C._dynamo import eval_frame
from torch.utils._python_dispatch import _disable_current_modes

Named = TypeVar("Named", bound=Callable[..., Any])


def never_compiled(named: Named) -> Named:
    """Let compilers leave a function, or all functions of a class, and all that these call, as they are."""
    for function in list(vars(named).values()) if isinstance(named, type) else [named]:
        if isinstance(function, FunctionType):
            _leave(function.__code__)
            known: Any = function
            known._torchdynamo_disable = True  # said of it where compiled code calls it by name
    return named


def leave_package(name: str) -> None:
    """Let compilers leave all functions of a package's loaded modules, and all that these call, as they are."""
    modules = [module for known, module in list(sys.modules.items()) if f"{known}.".startswith(f"{name}.")]
    for module in modules:
        for value in list(vars(module).values()):
            if getattr(value, "__module__", None) == module.__name__:
                for function in list(vars(value).values()) if isinstance(value, type) else [value]:
                    inner = getattr(function, "__func__", None) or getattr(function, "fget", None) or function
                    if isinstance(inner, FunctionType):
                        _leave(inner.__code__)


def _leave(code: CodeType) -> None:
    """Also the functions that are made inside."""
    actions: Any = eval_frame._FrameAction
    eval_frame.set_code_exec_strategy(code, eval_frame._FrameExecStrategy(actions.SKIP, actions.SKIP))
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            _leave(constant)


@dataclass(frozen=True, slots=True)
class Parameter:
    """A tensor that a fused kernel gets.

    Attributes:
        position: among its arguments.
        reads, writes: what the kernel does to it.
        looked_up: only at places that numbers of another tensor name, as the table of an embedding.
    """

    position: int
    reads: bool
    writes: bool
    looked_up: bool


Ran = Callable[[Sequence[Parameter], Sequence[Any]], None]
"""Told of a kernel that has run: its parameters and its arguments."""

Change = Callable[[Any], None]
"""Changes a module of PyTorch for the rest of the process; to be called once that is loaded."""


def compiler_changes(context: Callable[[], AbstractContextManager[None]], ran: Ran) -> dict[str, Change]:
    """What lets somebody follow a compiler, by the name of the module that it changes.

    Args:
        context: all that compiles runs in one of these.
        ran: told of every kernel into which operations were fused, when it has run.
    """
    return {
        "torch._dynamo.callback": _around_compiling(context),
        "torch._inductor.config": _alone,
        "torch._inductor.codecache": _on_kernels(ran),
    }


def _around_compiling(context: Callable[[], AbstractContextManager[None]]) -> Change:
    """Dispatch modes see nothing of it. PyTorch sees to that, but not for modules in DistributedDataParallel."""

    def change(module: Any) -> None:
        handler = module.callback_handler
        install = handler.install_callbacks

        @contextmanager
        def install_callbacks(*args: Any, **kwargs: Any) -> Iterator[None]:
            with context(), _disable_current_modes(), install(*args, **kwargs):
                yield

        handler.install_callbacks = install_callbacks

    return change


def _alone(module: Any) -> None:
    """Compile without helping processes: other ranks compile beside this one."""
    module.compile_threads = 1


def _on_kernels(ran: Ran) -> Change:
    def change(module: Any) -> None:
        cache = module.CppPythonBindingsCodeCache
        load = cache.load_pybinding_async.__func__

        def load_pybinding_async(cls: Any, types: Sequence[str], code: str, *args: Any, **kwargs: Any) -> Any:
            get = load(cls, types, code, *args, **kwargs)
            if cls is not cache:
                return get
            parameters = parameters_of(code)
            return functools.cache(lambda: _told(get(), parameters, ran))

        cache.load_pybinding_async = classmethod(load_pybinding_async)

    return change


def _told(kernel: Callable[..., None], parameters: Sequence[Parameter], ran: Ran) -> Callable[..., None]:
    @never_compiled
    def run(*args: Any) -> None:
        kernel(*args)
        ran(parameters, args)

    return run


def parameters_of(code: str) -> list[Parameter]:
    """The tensors that a kernel gets, read off its C++ code."""
    declared = re.search(r"\bkernel\(([^)]*)\)", code)
    found = []
    for position, text in enumerate(declared[1].split(",") if declared else ()):
        name = text.split()[-1]
        if "*" in text:
            places = [_first_expression(code[use.end() :]) for use in re.finditer(rf"\b{name}(?:\[| \+ )", code)]
            looked_up = bool(places) and all(re.search(r"\btmp\d", place) for place in places)
            reads = "const" in text.split() or name.startswith("in_out")
            found.append(Parameter(position, reads, "const" not in text.split(), looked_up))
    return found


def _first_expression(code: str) -> str:
    """The code up to where its first pair of brackets is closed."""
    depth = 0
    for position, sign in enumerate(code):
        depth += (sign == "(") - (sign == ")")
        if depth == 0 and sign in ")];,":
            return code[:position]
    return code
