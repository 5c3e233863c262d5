"""Handles a dataset's samples before collation: copies them, gets them out of a loader's worker, and compares them.

PyTorch copies or shares the whole storage of each tensor, which for a row of a `TensorDataset` is the whole dataset.
And a worker opens a file for each tensor that it sends, so one large batch would exceed the usual limit of 1,024.
"""

from __future__ import annotations

import copy
import io
import pickle
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, TypeVar

import numpy as np
import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode
from torch.utils.data import DataLoader

from geartrain.common.torch_compat import tree_map

_CHECKED_VALUES = 8  # of each array in a sample

_T = TypeVar("_T")


def copy_samples(samples: _T) -> _T:
    """Like `copy.deepcopy`, but the copy of a view has only the view's elements."""
    with _CloningTensors():
        return copy.deepcopy(samples)


def sample_transport(loader: DataLoader[Any]) -> tuple[Callable[[Any], Any], Callable[[Any], list[Any]]]:
    """Return a `collate_fn` that keeps the samples apart, and the function that gets them out of its result."""
    return (_pack, _unpack) if loader.num_workers > 0 else (list, list)


def summarize_samples(samples: list[Any]) -> Any:
    """Return a few of their values, which do not depend on the hardware."""
    return tree_map(_summary, samples)


def _summary(value: Any) -> Any:
    if isinstance(value, Tensor | np.ndarray | np.generic):
        return [_summary(item) for item in value.reshape(-1)[:_CHECKED_VALUES].tolist()]
    if isinstance(value, float):
        return value > 0  # any digit could be rounded differently
    if isinstance(value, int | str | bytes):
        return value
    return None


def _pack(samples: Sequence[Any]) -> Tensor:
    file = io.BytesIO()
    _SamplePickler(file, pickle.HIGHEST_PROTOCOL).dump(list(samples))
    return torch.frombuffer(file.getbuffer(), dtype=torch.uint8)


def _unpack(packed: Tensor) -> list[Any]:
    return list(pickle.loads(packed.numpy().data))


class _SamplePickler(pickle.Pickler):
    def reducer_override(self, obj: Any) -> Any:
        if not isinstance(obj, Tensor):
            return NotImplemented
        if type(obj) is Tensor and not vars(obj):
            with suppress(TypeError, RuntimeError):  # NumPy is much faster, but lacks some types and layouts
                return torch.from_numpy, (obj.numpy(),)
        return copy_samples(obj).__reduce_ex__(pickle.HIGHEST_PROTOCOL)


class _CloningTensors(TorchFunctionMode):
    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func is not Tensor.__deepcopy__:
            return func(*args, **(kwargs or {}))
        tensor, memo = args
        clone = tensor.detach().clone().requires_grad_(tensor.requires_grad)
        vars(clone).update(copy.deepcopy(vars(tensor), memo))
        return clone
