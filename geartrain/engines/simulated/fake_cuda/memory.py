"""Tracks the current, peak and cumulative memory use of a rank's fake CUDA tensors.

Each storage is counted once, from its creation until its last reference is dropped, including references held by
autograd. Sizes are rounded up to 512 bytes, as in PyTorch's allocator. Caching of freed blocks is not modeled: reserved
memory is the peak allocation since the cache was last emptied.
"""

from __future__ import annotations

import weakref
from typing import Any

import torch
from torch import Tensor

from geartrain.engines.simulated.fake_cuda.backend import torch_c

_ALLOCATION_GRANULARITY_BYTES = 512
_storage_of = torch_c.TensorBase.untyped_storage


class _StorageRef(weakref.ref[Any]):
    """Weak reference to a live storage, with its device index and size in bytes."""

    __slots__ = ("device_index", "nbytes")
    device_index: int
    nbytes: int


class FakeCudaMemory:
    """Tracks the allocations on each fake CUDA device.

    Args:
        total: Capacity of one device, in bytes.
    """

    def __init__(self, total: int) -> None:
        self._total = total
        self._live_storages: dict[int, _StorageRef] = {}  # by identity: a storage that is gone has no hash
        self._devices: dict[int, _DeviceMemoryStats] = {}

    def device_stats(self, index: int) -> _DeviceMemoryStats:
        """Return the memory statistics of device `index`."""
        stats = self._devices.get(index)
        if stats is None:
            stats = self._devices[index] = _DeviceMemoryStats()
        return stats

    def on_alloc(self, tensor: Tensor) -> None:
        """Record the storage of a new CUDA tensor. Raises `torch.OutOfMemoryError` if it does not fit."""
        storage = _storage_of(tensor)
        ref = _StorageRef(storage, self._on_free)
        ref.device_index = tensor.get_device()
        ref.nbytes = -(-storage.nbytes() // _ALLOCATION_GRANULARITY_BYTES) * _ALLOCATION_GRANULARITY_BYTES
        stats = self.device_stats(ref.device_index)
        if stats.current + ref.nbytes > self._total:
            raise self._oom_error(ref, stats)
        self._live_storages[id(ref)] = ref
        stats.allocate(ref.nbytes)

    def _oom_error(self, request: _StorageRef, stats: _DeviceMemoryStats) -> torch.OutOfMemoryError:
        requested, total, in_use = (f"{size / 2**30:.2f} GiB" for size in (request.nbytes, self._total, stats.current))
        return torch.OutOfMemoryError(
            f"CUDA out of memory. Tried to allocate {requested}. GPU "
            f"{request.device_index} has a total capacity of {total}, of "
            f"which {in_use} is allocated by PyTorch."
        )

    def _on_free(self, ref: _StorageRef) -> None:
        del self._live_storages[id(ref)]
        self._devices[ref.device_index].free(ref.nbytes)

    def on_resize(self, storage: Any, nbytes: int) -> None:
        """Record a storage resize, as when FSDP frees unsharded parameters."""
        for ref in self._live_storages.values():
            if ref() is storage:
                stats, blocks = (
                    self._devices[ref.device_index],
                    -(-nbytes // _ALLOCATION_GRANULARITY_BYTES) * _ALLOCATION_GRANULARITY_BYTES,
                )
                stats.free(ref.nbytes)
                stats.allocate(blocks)
                ref.nbytes = blocks


class _DeviceMemoryStats:
    """Allocator statistics of one device, in bytes and allocation counts."""

    def __init__(self) -> None:
        self.current = self.peak = self.reserved = self.reserved_peak = self.allocated = self.freed = 0
        self.count = self.count_peak = self.allocations = self.frees = 0

    def allocate(self, nbytes: int) -> None:
        self.current += nbytes
        self.allocated += nbytes
        self.allocations += 1
        self.count += 1
        self.peak = max(self.peak, self.current)
        self.count_peak = max(self.count_peak, self.count)
        self.reserved = max(self.reserved, self.current)
        self.reserved_peak = max(self.reserved_peak, self.reserved)

    def free(self, nbytes: int) -> None:
        self.current -= nbytes
        self.freed += nbytes
        self.frees += 1
        self.count -= 1

    def reset_peak(self) -> None:
        self.peak, self.count_peak, self.reserved_peak = self.current, self.count, self.reserved

    def reset_accumulated(self) -> None:
        self.allocated = self.freed = self.allocations = self.frees = 0

    def empty_cache(self) -> None:
        self.reserved = self.current

    def stats(self) -> dict[str, Any]:
        """Return the statistics in the format of `torch.cuda.memory_stats_as_nested_dict`."""
        bytes_ = _stats_entry(self.current, self.peak, self.allocated, self.freed)
        blocks = _stats_entry(self.count, self.count_peak, self.allocations, self.frees)
        reserved = _stats_entry(
            self.reserved, self.reserved_peak, self.reserved_peak, self.reserved_peak - self.reserved
        )
        zeros = _stats_entry(0, 0, 0, 0)
        return {
            "allocation": blocks, "segment": blocks, "active": blocks, "inactive_split": zeros,
            "allocated_bytes": bytes_, "active_bytes": bytes_, "requested_bytes": bytes_, "reserved_bytes": reserved,
            "inactive_split_bytes": zeros, "oversize_allocations": zeros["all"], "oversize_segments": zeros["all"],
            "num_alloc_retries": 0, "num_ooms": 0, "num_sync_all_streams": 0, "num_device_alloc": self.allocations,
            "num_device_free": self.frees, "max_split_size": -1,
        }  # fmt: skip


def _stats_entry(current: int, peak: int, allocated: int, freed: int) -> dict[str, Any]:
    stats = {"current": current, "peak": peak, "allocated": allocated, "freed": freed}
    return {"all": stats, "small_pool": dict.fromkeys(stats, 0), "large_pool": stats}
