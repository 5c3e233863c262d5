"""Compiles each block of a worker's model with `torch.compile`.

As in torchtitan, blocks are compiled one by one. Repeated layers then share their code, and gradients still become
ready block by block, so that communication overlaps with backward. Only `forward` is compiled. The hooks of FSDP and of
strategies stay outside, and so does activation checkpointing.
"""

from __future__ import annotations

import functools
import importlib.util
import os
import shutil
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch
from torch import nn

from geartrain.common.errors import ConfigurationError
from geartrain.common.options import Option
from geartrain.common.torch_compat.backports import compile_with_limit
from geartrain.core.task.definition import Task

_RECOMPILE_LIMIT = 64  # all blocks share it, and those of a convolutional network differ in their shapes


@dataclass
class InnerForward:
    """What a wrapper of a block's `forward` calls. If the wrapper has one as `inner`, that is compiled instead."""

    forward: Callable[..., Any]


def check_can_compile(device: str) -> None:
    """Raise `ConfigurationError` if this machine lacks the compiler that PyTorch needs for "cpu" or "cuda"."""
    if device == "cuda" and torch.backends.cuda.is_built() and importlib.util.find_spec("triton") is None:
        raise ConfigurationError("{} needs Triton on a GPU; install it, or leave that out", Option("compile", True))
    compilers = [os.environ["CXX"]] if "CXX" in os.environ else ["g++", "clang++"]
    if device == "cpu" and not any(shutil.which(name) for name in compilers):
        raise ConfigurationError(
            "{} needs a C++ compiler, but {} was not found; install one, or leave that out",
            Option("compile", True),
            compilers[0],
        )


def _call_block(forward: Callable[..., Any], args: Any, kwargs: Any) -> tuple[bool, Any]:
    return torch.compiler.is_compiling(), forward(*args, **kwargs)


@functools.cache
def _compiled_call_block() -> Callable[..., tuple[bool, Any]]:
    return compile_with_limit(_call_block, _RECOMPILE_LIMIT)


class _CompiledForward:
    """A block's `forward`. It is not a closure, so that a deep copy of the block calls the copy."""

    def __init__(self, forward: Callable[..., Any]) -> None:
        self.__wrapped__ = forward  # Transformers inspects the signature
        self.ran_compiled = False
        self.ran_eagerly = False

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        if not torch.is_grad_enabled():  # an evaluation would compile everything again
            return self.__wrapped__(*args, **kwargs)
        was_compiled, output = _compiled_call_block()(self.__wrapped__, args, kwargs)
        self.ran_compiled |= was_compiled
        self.ran_eagerly |= not was_compiled
        return output


class CompiledBlocks:
    """Compiles the blocks of `model` that have parameters, in place, or the whole model if it has no such block."""

    def __init__(self, task: Task, model: nn.Module) -> None:
        modules = dict(model.named_modules())
        blocks = {}  # a module may have several names
        for block in task.sharding_blocks(model):
            for name in block.modules:
                if name in modules and next(modules[name].parameters(), None) is not None:
                    blocks[modules[name]] = name
        self._forwards = []
        for module in blocks or [model]:
            owner: Any = getattr(module.forward, "inner", module)
            owner.forward = _CompiledForward(owner.forward)
            self._forwards.append(owner.forward)

    def notes(self) -> list[str]:
        """Return a warning if blocks have trained without compilation. PyTorch falls back to that silently."""
        if not any(forward.ran_compiled for forward in self._forwards):
            return [f"{Option('compile', True)} had no effect: PyTorch compiled no block under this strategy"]
        num_eager = sum(forward.ran_eagerly for forward in self._forwards)
        if num_eager:
            return [f"{num_eager} of {len(self._forwards)} blocks ran without compilation; TORCH_LOGS=dynamo says why"]
        return []
