"""Fixed-size summaries of tensors that can be compared between ranks and between differently sharded runs.

A summary holds a count sketch (Charikar, Chen and Farach-Colton, 2002), a random projection that roughly preserves
distances. Each element's bucket is chosen by its parameter's initial value instead of its position. The summaries of
shards therefore add up to that of the full tensor, however a script slices or transposes it.
"""

from __future__ import annotations

import hashlib
import math
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from geartrain.common.torch_compat import disable_subclass_torch_function, without_dispatch_modes
from geartrain.common.torch_compat.introspection import has_plain_storage, raw_storage, unwrap_local_tensor
from geartrain.user_scripts.fake_cuda import as_cpu_view
from geartrain.user_scripts.shapes_only.storage import is_placeholder

_BUCKET_BITS = 6
"""One bit selects the sign. With the resulting 32 dimensions, distances have a standard error of 13%."""
_MIN_BITS_PER_FLOAT = 7.0  # the mantissa of bfloat16
_MAX_COUNTED_VALUES = 1024
_HASH_MULTIPLIER = np.uint32(0x9E3779B1)


@dataclass(frozen=True, slots=True, eq=False)
class TensorSummary:
    """The count sketch and the 2-norm of a tensor."""

    sketch: NDArray[np.float64]
    norm: float

    def __add__(self, other: TensorSummary) -> TensorSummary:
        """Return the summary of the concatenation of two shards."""
        return TensorSummary(self.sketch + other.sketch, math.hypot(self.norm, other.norm))

    def distance(self, other: TensorSummary) -> float:
        """Estimate the 2-norm of the difference between two tensors."""
        return max(math.dist(self.sketch, other.sketch), abs(self.norm - other.norm))

    def scaled(self, factor: float) -> TensorSummary:
        """Return the summary of the tensor times `factor`."""
        return TensorSummary(self.sketch * factor, self.norm * abs(factor))

    @property
    def magnitude(self) -> float:
        """The distance from zero, against which other distances are measured."""
        return max(math.hypot(*self.sketch), self.norm)


class TensorSketcher:
    """Reduces a parameter or its gradient to a few random projections, which can be compared across shardings."""

    def __init__(self, initial: NDArray[Any]) -> None:
        hashes = initial.astype(np.float32).ravel().view(np.uint32) * _HASH_MULTIPLIER
        hashes = (hashes ^ (hashes >> 15)) * _HASH_MULTIPLIER
        self._buckets = (hashes >> (32 - _BUCKET_BITS)).astype(np.uint8)
        self.checksum = int(hashes.sum(dtype=np.uint64))  # zero padding adds nothing
        self.constant = bool((hashes == hashes[0]).all())

    def summarize(self, tensor: Tensor | None) -> TensorSummary | None:
        """Return the summary of `tensor`, or None if it has no data or another size than the parameter."""
        if tensor is not None and has_made_up_values(tensor):
            return TensorSummary(np.zeros(1 << (_BUCKET_BITS - 1)), 1.0)
        array = None if tensor is None else local_shard_to_numpy(tensor)
        if array is None or array.size != self._buckets.size:
            return None
        with np.errstate(all="ignore"):
            values = array.astype(np.float64).ravel()
            sums = np.bincount(self._buckets, values, 1 << _BUCKET_BITS).astype(np.float64)
            return TensorSummary(sums[::2] - sums[1::2], _norm(values))


def has_made_up_values(tensor: Tensor) -> bool:
    """Return whether this rank's part of `tensor` is a placeholder of a shapes-only run."""
    local = unwrap_local_tensor(tensor)
    return has_plain_storage(local) and is_placeholder(local)


def local_shard_to_numpy(tensor: Tensor) -> NDArray[Any] | None:
    """Return this rank's values of `tensor` without side effects, or None if it is empty, freed or a placeholder."""
    with without_dispatch_modes(), disable_subclass_torch_function(), torch.no_grad():
        tensor = unwrap_local_tensor(tensor)
        if tensor.is_sparse:
            tensor = as_cpu_view(tensor).to_dense()
        if not has_plain_storage(tensor) or tensor.is_quantized or not tensor.numel():
            return None
        if not raw_storage(tensor).nbytes() or is_placeholder(tensor):
            return None
        tensor = as_cpu_view(tensor).detach()
        if tensor.is_complex():
            tensor = torch.view_as_real(tensor.resolve_conj())
        if tensor.is_floating_point() and tensor.element_size() < 4:
            tensor = tensor.float()
        # Unlike Tensor.numpy(), DLPack leaves the storage resizable, which FSDP needs.
        return np.from_dlpack(tensor.resolve_neg())


def scalar_value(value: object) -> float | None:
    """Return the element of a tensor that has exactly one, and None for any other value."""
    array = local_shard_to_numpy(value) if isinstance(value, Tensor) and value.numel() == 1 else None
    return None if array is None else float(array.item())


def tensor_norm(tensor: Tensor) -> float:
    """Return the 2-norm of this rank's values of `tensor`, or 0 if it has none."""
    array = local_shard_to_numpy(tensor)
    with np.errstate(all="ignore"):
        return 0.0 if array is None else _norm(array.astype(np.float64).ravel())


def _norm(values: NDArray[np.float64]) -> float:
    # `@` and `np.linalg.norm` wake the threads of BLAS, which then spin for far longer than the product takes.
    return math.sqrt(np.einsum("i,i", values, values))


def estimate_bits(drawn: Tensor, is_continuous: bool) -> float:
    """Return the negative logarithm of the chance that an independent draw has the same values."""
    values = local_shard_to_numpy(drawn)
    if values is None:
        return 0.0
    if is_continuous:
        return _MIN_BITS_PER_FLOAT * values.size
    _, counts = np.unique(values.ravel()[:_MAX_COUNTED_VALUES], return_counts=True)
    return -values.size * math.log2(np.square(counts / counts.sum()).sum())


def hash_bytes(data: bytes) -> int:
    """Return a 64-bit hash that is equal in all processes."""
    return int.from_bytes(hashlib.sha1(data, usedforsecurity=False).digest()[:8], "little")


def hash_tensors(tensors: list[Tensor]) -> int:
    """Return a hash of the local values of `tensors`."""
    return hash(tuple(hash_bytes(array.tobytes()) for array in map(local_shard_to_numpy, tensors) if array is not None))


def hash_samples(batch: NDArray[Any]) -> tuple[int, ...]:
    """Return a hash for each sample along dimension 0. Trailing zeros are ignored, since padding varies by batch."""
    return tuple(hash_bytes(sample.tobytes().rstrip(b"\0")) for sample in batch)
