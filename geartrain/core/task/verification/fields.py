"""Compares the collated batches of two nodes field by field, and gives one node the fields that it cannot repeat."""

from __future__ import annotations

import copy
import math
import zlib
from collections.abc import Callable, Mapping, MutableMapping
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from geartrain.core.model.projection import project

Fields = dict[str, list[Any]]
"""By the path of each field, JSON with its shape, and a checksum or the norm and projections of its floats."""

_MAX_DEPTH = 8
_FLOAT_LIMIT = 1e-4  # libraries round in other ways on other processors
_PLAIN_TYPES = (str, bytes, int, float, type(None))


def summarize_fields(batches: Any) -> Fields:
    """Describe the tensors, arrays, numbers and strings in `batches`."""
    fields: Fields = {}

    def add(path: str, value: Any) -> Any:
        if (tensor := _as_tensor(value)) is None:
            fields[path] = [None, zlib.crc32(repr(value).encode())]
        elif tensor.is_floating_point() or tensor.is_complex():
            projection = project([tensor.nan_to_num(0.0, 1.0, -1.0)])
            fields[path] = [list(tensor.shape), [projection.norm, *projection.values]]
        else:
            fields[path] = [list(tensor.shape), zlib.crc32(tensor.long().contiguous().numpy().tobytes())]
        return value

    _map_fields(batches, add, "", _MAX_DEPTH)
    return fields


def repeatable_fields(first: Fields, second: Fields) -> Fields:
    """Return those in which two loads of the same rows agree.

    Strings are left out. They reach the model only through the loop, and may be paths that differ between machines.
    """
    return {path: field for path, field in first.items() if field == second.get(path) and field[0] is not None}


def unrepeatable_tensors(batches: Any, repeatable: Fields) -> dict[str, Tensor]:
    """Return the other fields of `batches` that can travel."""
    tensors = {}

    def add(path: str, value: Any) -> Any:
        if path not in repeatable and (tensor := _as_tensor(value)) is not None:
            tensors[path] = tensor
        return value

    _map_fields(batches, add, "", _MAX_DEPTH)
    return tensors


def differing_field(expected: Fields, found: Fields) -> str | None:
    """Return the path of the first of the `expected` fields that is not as `found`, if there is one."""
    for path, (shape, values) in expected.items():
        other_shape, other_values = found.get(path, [None, None])
        if shape != other_shape or type(values) is not type(other_values):
            return path
        if isinstance(values, list):
            if math.dist(values, other_values) > _FLOAT_LIMIT * values[0]:
                return path
        elif values != other_values:
            return path
    return None


def replace_fields(batches: Any, tensors: Mapping[str, Tensor]) -> Any:
    """Return `batches` with the result of another node's `unrepeatable_tensors`."""

    def replace(path: str, value: Any) -> Any:
        if (tensor := tensors.get(path)) is None:
            return value
        if isinstance(value, Tensor):
            return (tensor.to_sparse() if value.is_sparse else tensor).to(value.device, copy=True)
        return tensor.numpy().copy() if isinstance(value, np.ndarray) else tensor.tolist()

    return _map_fields(batches, replace, "", _MAX_DEPTH)


def _as_tensor(value: Any) -> Tensor | None:
    if isinstance(value, Tensor):
        return value.detach().to_dense().cpu()
    array = np.asarray(value)
    return torch.tensor(array.copy()) if array.dtype.kind in "biufc" else None


def _map_fields(value: Any, function: Callable[[str, Any], Any], path: str, depth: int) -> Any:
    """A collator may return any object, such as a graph, so this follows attributes too. `value` does not change."""

    def child(key: Any, item: Any) -> Any:
        return _map_fields(item, function, f"{path}[{key!r}]", depth - 1)

    is_plain_list = isinstance(value, list | tuple) and all(isinstance(item, _PLAIN_TYPES) for item in value)
    if is_plain_list or isinstance(value, (Tensor, np.ndarray, np.generic, *_PLAIN_TYPES)):
        return function(path, value)
    if depth == 0 or isinstance(value, nn.Module | type):
        return value
    if isinstance(value, list | tuple):
        items = [child(index, item) for index, item in enumerate(value)]
        if all(new is old for new, old in zip(items, value, strict=True)):
            return value
        return type(value)(*items) if hasattr(value, "_fields") else type(value)(items)

    is_mapping = isinstance(value, MutableMapping)
    old_items = dict(value.items() if is_mapping else getattr(value, "__dict__", {}))
    changed = {key: new for key, old in old_items.items() if (new := child(key, old)) is not old}
    if changed:
        value = copy.copy(value)
        for key, new in changed.items():
            (value if is_mapping else vars(value))[key] = new
    return value
