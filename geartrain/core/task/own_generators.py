"""Finds the random generators that a script has created itself, and gives all kinds the methods of PyTorch's.

No library lists its generators, so we follow the references of the script's objects and functions.
"""

from __future__ import annotations

import gc
import inspect
import json
import logging
import random
import sys
import sysconfig
import threading
import zlib
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import cache
from types import CodeType, FrameType, FunctionType, ModuleType
from typing import Any

import numpy as np
import torch
from torch import Tensor

_KINDS = (torch.Generator, np.random.Generator, np.random.RandomState, random.Random)
_DEAD_ENDS = (Tensor, np.ndarray, random.SystemRandom, logging.Logger, threading.Thread, FrameType)
_CONTAINERS = (dict, list, tuple, set, frozenset, deque)
_TASK_MODULES = ("geartrain.core.task.definition", "geartrain.core.task.data_source")  # they hold a user's objects
_MAX_CONTAINER = 2000  # a longer one holds data
_MAX_OBJECTS = 50_000
_MAX_GENERATORS = 64
_STATE_BLOCK = 8192  # workers exchange states as tensors of one size


class OwnGenerator:
    """Wraps a `torch.Generator`, a NumPy `Generator` or `RandomState`, or a `random.Random`."""

    def __init__(self, generator: Any) -> None:
        self.generator = generator

    def get_state(self) -> Tensor:
        """Return bytes. Unless they are PyTorch's they hold JSON, since they may travel between nodes."""
        generator = self.generator
        if isinstance(generator, torch.Generator):
            return generator.get_state()
        state: Any
        if isinstance(generator, random.Random):
            state = generator.getstate()
        elif isinstance(generator, np.random.RandomState):
            state = generator.get_state(legacy=False)
        else:
            state = generator.bit_generator.state
        text = json.dumps(state, default=lambda array: array.tolist(), separators=(",", ":"))
        return torch.frombuffer(bytearray(text + " " * (-len(text) % _STATE_BLOCK), "ascii"), dtype=torch.uint8)

    def set_state(self, state: Tensor) -> None:
        """Restore the result of `get_state`."""
        generator = self.generator
        if isinstance(generator, torch.Generator):
            generator.set_state(state)
            return
        decoded = json.loads(state.numpy().tobytes())
        if isinstance(generator, random.Random):
            generator.setstate((decoded[0], tuple(decoded[1]), decoded[2]))
        elif isinstance(generator, np.random.RandomState):
            generator.set_state(decoded)
        else:
            generator.bit_generator.state = decoded

    def manual_seed(self, seed: int) -> None:
        """Give it a state that depends only on `seed`."""
        generator = self.generator
        if isinstance(generator, torch.Generator):
            generator.manual_seed(seed)
        elif isinstance(generator, random.Random):
            generator.seed(seed)
        elif isinstance(generator, np.random.RandomState):
            generator.set_state(_seeded_state(bit_generator_of(generator), seed))
        else:
            generator.bit_generator.state = _seeded_state(generator.bit_generator, seed)

    def checksum(self) -> int:
        """Return 32 bits that depend on its state."""
        return zlib.crc32(self.get_state().numpy().tobytes())

    def branch(self, salt: int) -> None:
        """Give it a state that depends on its present one and on `salt`."""
        self.manual_seed(self.checksum() ^ salt)


def global_generators() -> list[OwnGenerator]:
    """Return NumPy's and Python's."""
    draws: list[Any] = [np.random.random, random.random]
    return [OwnGenerator(draw.__self__) for draw in draws]


def bit_generator_of(generator: Any) -> Any:
    """Return the source of a NumPy generator's bits. Only the global `RandomState` has a public name for it."""
    return generator._bit_generator


def _seeded_state(bits: Any, seed: int) -> Any:
    original = getattr(bits, "original", bits)  # `constant_draws` may have put a stand-in in its place
    return type(original)(seed).state


def seed_generators(generators: Sequence[OwnGenerator], seed: int) -> None:
    """Give all of them one seed, since two nodes may find them in another order."""
    for each in generators:
        each.manual_seed(seed + 1)  # the global ones have `seed`


@contextmanager
def fork_generators(generators: Sequence[OwnGenerator], seed: int) -> Iterator[None]:
    """Seed them, and restore them on exit."""
    states = [each.get_state() for each in generators]
    try:
        seed_generators(generators, seed)
        yield
    finally:
        for each, state in zip(generators, states, strict=True):
            each.set_state(state)


def script_generators(*roots: Any, without: Iterable[Any] = ()) -> list[OwnGenerator]:
    """Return those that `roots` and the variables of all callers lead to, and not by way of `without`."""
    variables: list[Any] = []
    frame = inspect.currentframe()
    while frame is not None:
        name = frame.f_globals.get("__name__", "")
        if not _is_ours(name):
            variables += _local_values(frame)
            variables += [] if _is_installed(name) else frame.f_globals.values()
        frame = frame.f_back
    return find_generators([*roots, *variables], without=without)


def find_generators(roots: Iterable[Any], *, without: Iterable[Any] = ()) -> list[OwnGenerator]:
    """Return those that `roots` lead to, the nearest first, and not by way of `without`. Global ones are left out."""
    left_out = [torch.default_generator, *(each.generator for each in global_generators())]
    seen = {id(each): each for each in (*without, *left_out)}  # it keeps them alive, and so their ids unique
    queue = deque(roots)
    found: list[OwnGenerator] = []
    while queue and len(seen) < _MAX_OBJECTS and len(found) < _MAX_GENERATORS:
        value = queue.popleft()
        kind = type(value)  # `isinstance` would wake up lazy modules and proxies
        if id(value) in seen or kind in (str, int, float, bool, bytes) or issubclass(kind, _DEAD_ENDS):
            continue
        seen[id(value)] = value
        if issubclass(kind, _KINDS):
            found.append(OwnGenerator(value))
        else:
            queue.extend(_references(value, kind))
    return found


def _references(value: Any, kind: type) -> Iterable[Any]:
    """Follow all objects but our own, and only the script's own code: a library's leads to the whole interpreter."""
    if kind in _CONTAINERS and not 0 < len(value) <= _MAX_CONTAINER:
        return ()
    if kind is FunctionType:
        names = () if _is_installed(str(value.__module__)) else _global_names(value.__code__)
        used = [value.__globals__[name] for name in names if name in value.__globals__]
        return [value.__closure__, value.__defaults__, value.__kwdefaults__, *used]
    if issubclass(kind, ModuleType):
        return () if kind is not ModuleType or _is_installed(value.__name__) else list(vars(value).values())
    if issubclass(kind, type):
        return () if _is_installed(str(value.__module__)) else [*vars(value).values(), *value.__bases__]
    module = str(kind.__module__)
    return () if _is_ours(module) and module not in _TASK_MODULES else gc.get_referents(value)


def _global_names(code: CodeType) -> list[str]:
    nested = [name for each in code.co_consts if isinstance(each, CodeType) for name in _global_names(each)]
    return [*code.co_names, *nested]


def _local_values(frame: FrameType) -> list[Any]:
    variables = frame.f_locals
    values = list(variables.values())
    # Before Python 3.13, the frame keeps that copy, which would hold its tensors. The script may have it from `locals`.
    if type(variables) is dict and frame.f_code.co_flags & inspect.CO_OPTIMIZED and sys.getrefcount(variables) <= 3:
        variables.clear()
    return values


def _is_ours(module: str) -> bool:
    return module.partition(".")[0] == "geartrain"


@cache
def _is_installed(module: str) -> bool:
    """Whether it belongs to Python or to a library."""
    if _is_ours(module) or module in sys.builtin_module_names:
        return True
    path = str(getattr(sys.modules.get(module), "__file__", None))
    is_library = path.startswith(sysconfig.get_path("stdlib")) or "site-packages" in path or "dist-packages" in path
    return is_library and module != "__main__"
