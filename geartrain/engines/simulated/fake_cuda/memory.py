"""How much memory a rank's CUDA tensors take: what is allocated now, the most so far, and what was allocated and freed.

Each storage is counted once, from the operation that makes it until nothing holds it any longer, autograd included.
PyTorch's own allocator on a device gives out blocks of 512 bytes; so does this one. What it would keep back of freed
memory is not modelled: reserved is the most that was ever allocated since the cache was emptied.
"""

from __future__ import annotations

import weakref
from typing import Any

import torch
from torch import Tensor

from geartrain.engines.simulated.fake_cuda.backend import core

_BLOCK = 512
_storage_of = core.TensorBase.untyped_storage


class _Held(weakref.ref[Any]):
    """A storage that is alive, with its device and bytes."""

    __slots__ = ("index", "nbytes")
    index: int
    nbytes: int


class Memory:
    """The allocations of each device.

    Args:
        total: bytes of a device.
    """

    def __init__(self, total: int) -> None:
        self._total = total
        self._held: dict[int, _Held] = {}  # by identity: a storage that is gone has no hash
        self._devices: dict[int, _Figures] = {}

    def figures(self, index: int) -> _Figures:
        """Those of one device."""
        known = self._devices.get(index)
        if known is None:
            known = self._devices[index] = _Figures()
        return known

    def created(self, tensor: Tensor) -> None:
        """A CUDA tensor with memory of its own has been made. Raises what PyTorch raises when there is too little."""
        storage = _storage_of(tensor)
        held = _Held(storage, self._freed)
        held.index = tensor.get_device()
        held.nbytes = -(-storage.nbytes() // _BLOCK) * _BLOCK
        figures = self.figures(held.index)
        if figures.current + held.nbytes > self._total:
            raise self._too_little(held, figures)
        self._held[id(held)] = held
        figures.take(held.nbytes)

    def _too_little(self, wanted: _Held, figures: _Figures) -> torch.OutOfMemoryError:
        asked, total, taken = (f"{size / 2**30:.2f} GiB" for size in (wanted.nbytes, self._total, figures.current))
        return torch.OutOfMemoryError(
            f"CUDA out of memory. Tried to allocate {asked}. GPU {wanted.index} has a total capacity of {total}, of "
            f"which {taken} is allocated by PyTorch."
        )

    def _freed(self, held: _Held) -> None:
        del self._held[id(held)]
        self._devices[held.index].give(held.nbytes)

    def resized(self, storage: Any, nbytes: int) -> None:
        """A storage has another size than before, as when FSDP frees parameters that it has gathered."""
        for held in self._held.values():
            if held() is storage:
                figures, blocks = self._devices[held.index], -(-nbytes // _BLOCK) * _BLOCK
                figures.give(held.nbytes)
                figures.take(blocks)
                held.nbytes = blocks


class _Figures:
    """Bytes of one device."""

    def __init__(self) -> None:
        self.current = self.peak = self.reserved = self.reserved_peak = self.allocated = self.freed = 0
        self.count = self.count_peak = self.allocations = self.frees = 0

    def take(self, nbytes: int) -> None:
        self.current += nbytes
        self.allocated += nbytes
        self.allocations += 1
        self.count += 1
        self.peak = max(self.peak, self.current)
        self.count_peak = max(self.count_peak, self.count)
        self.reserved = max(self.reserved, self.current)
        self.reserved_peak = max(self.reserved_peak, self.reserved)

    def give(self, nbytes: int) -> None:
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
        """As `torch.cuda.memory_stats_as_nested_dict` gives them."""
        bytes_ = _entry(self.current, self.peak, self.allocated, self.freed)
        blocks = _entry(self.count, self.count_peak, self.allocations, self.frees)
        reserved = _entry(self.reserved, self.reserved_peak, self.reserved_peak, self.reserved_peak - self.reserved)
        none = _entry(0, 0, 0, 0)
        return {
            "allocation": blocks, "segment": blocks, "active": blocks, "inactive_split": none,
            "allocated_bytes": bytes_, "active_bytes": bytes_, "requested_bytes": bytes_, "reserved_bytes": reserved,
            "inactive_split_bytes": none, "oversize_allocations": none["all"], "oversize_segments": none["all"],
            "num_alloc_retries": 0, "num_ooms": 0, "num_sync_all_streams": 0, "num_device_alloc": self.allocations,
            "num_device_free": self.frees, "max_split_size": -1,
        }  # fmt: skip


def _entry(current: int, peak: int, allocated: int, freed: int) -> dict[str, Any]:
    figures = {"current": current, "peak": peak, "allocated": allocated, "freed": freed}
    return {"all": figures, "small_pool": dict.fromkeys(figures, 0), "large_pool": figures}
