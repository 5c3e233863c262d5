"""Finds and replaces the tensors in nested mappings, lists and tuples."""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import torch
from torch import Tensor, nn
from torch.multiprocessing.reductions import StorageWeakRef


def storage_key(tensor: Tensor) -> StorageWeakRef:
    """Return a hashable key for the tensor's storage. Views have the key of their base."""
    return StorageWeakRef(tensor.untyped_storage())


def tensors_in(value: Any) -> Iterator[Tensor]:
    """Yield all tensors in a nested structure of mappings, lists and tuples."""
    if isinstance(value, Tensor):
        yield value
    elif isinstance(value, Mapping):
        for item in value.values():
            yield from tensors_in(item)
    elif isinstance(value, list | tuple):
        for item in value:
            yield from tensors_in(item)


def plain_tensors_in(value: Any) -> Iterator[Tensor]:
    """Yield the tensors in a nested structure that have a storage: neither sparse ones nor tensor subclasses."""
    for tensor in tensors_in(value):
        if type(tensor) in (Tensor, nn.Parameter) and tensor.layout is torch.strided:
            yield tensor


def tensor_storages_in(value: Any) -> list[torch.UntypedStorage]:
    """Return the storages of the plain tensors in a nested structure."""
    return [tensor.untyped_storage() for tensor in plain_tensors_in(value)]


def map_tensors(value: Any, fn: Callable[[Tensor], Tensor]) -> Any:
    """Return a copy of a nested structure with `fn` applied to each tensor."""
    if isinstance(value, Tensor):
        return fn(value)
    if isinstance(value, Mapping):
        mapped: Any = copy.copy(value)
        for key, item in value.items():
            mapped[key] = map_tensors(item, fn)
        return mapped
    if isinstance(value, list | tuple):
        items = [map_tensors(item, fn) for item in value]
        return type(value)(*items) if hasattr(value, "_fields") else type(value)(items)
    return value
