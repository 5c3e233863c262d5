"""PyTorch's compiler, loaded by what uses it and not by what tells it to keep out; checked against 2.12 to 2.14.

It takes as long to load as PyTorch itself. Optimizers, DistributedDataParallel and `init_process_group` load it for a
few questions whose answers are known as long as nothing compiles. `load_compiler_late` puts a module in its place that
answers these. Any other use, by attribute or by import, loads the compiler; then all is as without this file.
"""

from __future__ import annotations

import gc
import sys
from collections.abc import Callable, Sequence
from importlib import import_module
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

COMPILER = "torch._dynamo"


def load_torch() -> None:
    """Import PyTorch without looking for garbage in it, now or later: that takes a tenth of the time and finds none."""
    collects = gc.isenabled()
    gc.disable()
    try:
        import_module("torch")
        gc.freeze()
    finally:
        if collects:
            gc.enable()


def load_compiler_late() -> None:
    """Let this process do without the compiler until something needs it; no effect where it is loaded."""
    if COMPILER in sys.modules:
        return
    answers = {
        "disable": _disable,
        "graph_break": lambda: None,
        "trace_rules": _Absent(f"{COMPILER}.trace_rules", {"clear_lru_cache": lambda: None}),
        "utils": _Absent(f"{COMPILER}.utils", {"get_optimize_ddp_mode": lambda: "ddp_optimizer"}),
    }
    sys.modules[COMPILER] = _Absent(COMPILER, answers)
    sys.meta_path.insert(0, _LoadedParts())


class _Absent(ModuleType):
    """Stands for the compiler or a part of it: has a few answers, and loads it for all others."""

    def __init__(self, name: str, answers: dict[str, Any]) -> None:
        super().__init__(name)
        vars(self)["_answers"] = answers

    def __getattr__(self, name: str) -> Any:
        if name in self._answers and isinstance(sys.modules[COMPILER], _Absent):
            return self._answers[name]
        if name.startswith("__") and name != "__path__":  # the import system asks for this one, others for all modules'
            raise AttributeError(name)
        return getattr(_load(self.__name__), name)

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(_load(self.__name__), name, value)


def _load(name: str) -> ModuleType:
    if isinstance(sys.modules[COMPILER], _Absent):
        del sys.modules[COMPILER]
        while _run_as_they_are:
            del _run_as_they_are.pop().__dynamo_disable
    return import_module(name)


_run_as_they_are: list[Any] = []
"""Functions of PyTorch that keep what `_disable` has answered."""


def _disable(function: Any = None, *args: Any, wrapping: bool = True, **kwargs: Any) -> Callable[..., Any]:
    """What to call in place of a function that must not be compiled: itself, if PyTorch asks when it is called."""
    if wrapping:
        disabled: Callable[..., Any] = _load(COMPILER).disable(function, *args, **kwargs)
        return disabled
    _run_as_they_are.append(function)
    return function  # type: ignore[no-any-return]


class _LoadedParts(MetaPathFinder, Loader):
    """Finds a part whose import has just loaded the whole compiler, this part included: else there were two of it."""

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if target or name not in sys.modules or not name.startswith(f"{COMPILER}."):
            return None
        self._part = sys.modules[name]
        return ModuleSpec(name, self)

    def exec_module(self, module: ModuleType) -> None:
        sys.modules[module.__name__] = self._part
