"""Reads a model that may not fit in memory, for the checks before and after a training."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import torch
from torch import nn

from geartrain.common.resource_limits import available_memory_bytes
from geartrain.core.task.deferred_init import DeferredInitModel
from geartrain.core.task.definition import Task
from geartrain.core.task.dry_run import is_builtin, is_too_large_for_dry_run
from geartrain.core.task.initial_model import initial_model, kept_seed
from geartrain.core.task.lazy_storage import lazily_loaded_parameters
from geartrain.core.task.model_cache import cached_meta_model

MAX_EAGER_PARAMETERS = 16_000_000
"""A built-in model up to this size takes much less memory than PyTorch itself, and is faster to build whole."""


def should_load_lazily(task: Task, model: nn.Module | None = None) -> bool:
    """Return whether to load the weights of the task's model one at a time.

    Args:
        model: The task's model, usually on the meta device, if it has been built already.
    """
    if task.quantized or task.is_timing_only or task.kind is not None or kept_seed() is not None:
        return False
    if model is None:
        model = cached_meta_model(task)
    if is_builtin(task):
        return is_large_builtin(task, model)
    return is_too_large_for_dry_run(model)  # the dry run builds a smaller one whole anyway


def is_large_builtin(task: Task, model: nn.Module | None = None) -> bool:
    """Return whether `task` is built in, and its model is too large to build only for a check."""
    if not is_builtin(task) or task.is_timing_only or task.kind is not None:
        return False
    if model is None:
        model = cached_meta_model(task)
    return task.quantized or sum(parameter.numel() for parameter in model.parameters()) > MAX_EAGER_PARAMETERS


def has_room_for_models(task: Task, count: int) -> bool:
    """Return whether this machine has free memory for the weights of `count` more models."""
    free = available_memory_bytes()
    return free is not None and count * min_replica_bytes(task) <= free


def min_replica_bytes(task: Task, meta_model: nn.Module | None = None) -> int:
    """Return a lower bound on the memory of a worker that holds the whole model: the bytes of its weights."""
    if meta_model is None:
        meta_model = cached_meta_model(task)
    total = 0
    for parameter in meta_model.parameters():
        if task.quantized and not parameter.requires_grad:
            total += parameter.numel() // 2
        elif parameter.layout is torch.strided:
            total += parameter.numel() * parameter.element_size()
    return total


@contextmanager
def lazy_model(deferred: DeferredInitModel) -> Iterator[nn.Module]:
    """Yield the model of `deferred` on the CPU. Each parameter is in memory only while operators use it.

    Keep no reference to a parameter after the block, or it is loaded for good.
    """
    with lazily_loaded_parameters(deferred.model, deferred.loaders, torch.device("cpu")):
        yield deferred.model


class LazyStateDict(Mapping[str, Any]):
    """The initial `state_dict` of a model, which loads a parameter whenever it is accessed."""

    def __init__(self, deferred: DeferredInitModel) -> None:
        self._state = deferred.model.state_dict(keep_vars=True)
        self._loaders = {id(parameter): deferred.loaders[name] for name, parameter in deferred.model.named_parameters()}

    def __getitem__(self, name: str) -> Any:
        value = self._state[name]
        if id(value) in self._loaders:
            return self._loaders[id(value)]()
        return value

    def __iter__(self) -> Iterator[str]:
        return iter(self._state)

    def __len__(self) -> int:
        return len(self._state)


def initial_state_dict(task: Task, seed: int, *, lazy: bool) -> Mapping[str, Any]:
    """Return the `state_dict` of the untrained model. If `lazy`, it is a `LazyStateDict`."""
    if lazy:
        return LazyStateDict(DeferredInitModel(lambda: task.build_model(seed)))
    return initial_model(task, seed).state_dict()
