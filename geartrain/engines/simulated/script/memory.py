"""Tensors that all processes of a run can see: one anonymous mapping, made before they are forked.

Each rank writes into a region of its own, so that nobody needs a lock. Addresses are reserved, not memory: a page takes
memory once something was written to it.
"""

from __future__ import annotations

import mmap
import threading
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from geartrain.common.errors import RunError

_NO_RESERVE = getattr(mmap, "MAP_NORESERVE", 0x4000)
_LARGEST = 1 << 45
"""Bytes of addresses that are asked for at first; a process has 2^47."""
_SMALLEST = 1 << 30
_ALIGNMENT = 64


@dataclass(frozen=True, slots=True)
class Packed:
    """A dense tensor in shared memory. Without `offset` it has a shape and no numbers."""

    offset: int | None
    shape: tuple[int, ...]
    dtype: torch.dtype


@dataclass(frozen=True, slots=True)
class PackedSparse:
    """A sparse tensor (COO) in shared memory."""

    indices: Packed
    values: Packed
    shape: tuple[int, ...]


class SharedMemory:
    """The mapping, divided into equal regions.

    Args:
        num_regions: one for each rank.
    """

    def __init__(self, num_regions: int) -> None:
        size = _LARGEST
        while True:
            try:
                self._map = mmap.mmap(-1, size, flags=mmap.MAP_SHARED | mmap.MAP_ANONYMOUS | _NO_RESERVE)
                break
            except (OSError, ValueError) as error:
                size >>= 1
                if size < _SMALLEST:
                    raise RunError(
                        "the system provides no shared memory, which simulated ranks need to exchange tensors "
                        f"({error}); allow more with `ulimit -v` or the settings of the container"
                    ) from error
        self.region_size = size // num_regions // mmap.PAGESIZE * mmap.PAGESIZE
        self._bytes = torch.frombuffer(self._map, dtype=torch.uint8)
        self._views: dict[Packed, Tensor] = {}

    def view(self, packed: Packed | PackedSparse) -> Tensor:
        """The tensor itself; a new object, whose memory is shared."""
        if isinstance(packed, PackedSparse):
            indices, values = self.view(packed.indices), self.view(packed.values)
            return torch.sparse_coo_tensor(indices, values, packed.shape, is_coalesced=True, check_invariants=False)
        if packed.offset is None:
            return torch.empty(packed.shape, dtype=packed.dtype, device="meta")
        known = self._views.get(packed)
        if known is None:
            count = packed.dtype.itemsize
            for extent in packed.shape:
                count *= extent
            flat = self._bytes[packed.offset : packed.offset + count]
            known = self._views[packed] = flat.view(packed.dtype).view(packed.shape)
            if len(self._views) > 4096:  # shapes that vary from step to step
                self._views.clear()
        return known.detach()


class Region:
    """The part of the memory that one rank writes into. Blocks that were freed are used again for the same size."""

    def __init__(self, memory: SharedMemory, index: int) -> None:
        self._memory = memory
        self._next = index * memory.region_size
        self._end = self._next + memory.region_size
        self._free: dict[int, list[int]] = {}
        self._sizes: dict[int, int] = {}
        self._lock = threading.Lock()

    def pack(self, tensor: Tensor) -> Packed | PackedSparse:
        """A copy of the tensor's numbers; what is not sparse lies densely and in order."""
        if tensor.layout is torch.sparse_coo:
            whole = tensor.detach().coalesce()
            return PackedSparse(self._pack(whole.indices()), self._pack(whole.values()), tuple(tensor.shape))
        return self._pack(tensor)

    def _pack(self, tensor: Tensor) -> Packed:
        shape = tuple(tensor.shape)
        if tensor.is_meta:
            return Packed(None, shape, tensor.dtype)
        packed = Packed(self._take(tensor.numel() * tensor.element_size()), shape, tensor.dtype)
        if tensor.numel():
            self._memory.view(packed).copy_(tensor.detach())
        return packed

    def _take(self, nbytes: int) -> int:
        size = max(_ALIGNMENT, 1 << (nbytes - 1).bit_length() if nbytes < mmap.PAGESIZE else _whole_pages(nbytes))
        with self._lock:
            free = self._free.get(size)
            if free:
                return free.pop()
            if self._next + size > self._end:
                raise RunError(f"a simulated rank exchanges more than {self._memory.region_size} bytes at a time")
            offset, self._next = self._next, self._next + size
            self._sizes[offset] = size
            return offset

    def free(self, offsets: Sequence[int]) -> None:
        """Nobody looks at the tensors that begin here any more."""
        for offset in offsets:
            self._free.setdefault(self._sizes[offset], []).append(offset)


def _whole_pages(nbytes: int) -> int:
    return -(-nbytes // mmap.PAGESIZE) * mmap.PAGESIZE


class Lent:
    """Tells a rank that its block can be used again, once nothing in the kernel's process refers to it."""

    __slots__ = ("_offset", "_returned")

    def __init__(self, offset: int, returned: list[int]) -> None:
        self._offset, self._returned = offset, returned

    def __del__(self) -> None:
        self._returned.append(self._offset)


def lend(memory: SharedMemory, packed: Packed | PackedSparse, returned: list[int]) -> Tensor:
    """The tensor in the kernel's process; when it is gone, the offsets of its blocks are added to `returned`."""
    tensor: Any = memory.view(packed)
    parts = (packed.indices, packed.values) if isinstance(packed, PackedSparse) else (packed,)
    tensor.lent = [Lent(part.offset, returned) for part in parts if part.offset is not None]
    tensor.packed = packed
    return tensor  # type: ignore[no-any-return]


def packed_of(tensor: Any, region: Region) -> Packed | PackedSparse:
    """Where a tensor lies that was lent; one that was made in the kernel's process is put into `region`."""
    if getattr(tensor, "packed", None) is None:
        freed = _Freed(region)
        packed = region.pack(tensor)
        parts = (packed.indices, packed.values) if isinstance(packed, PackedSparse) else (packed,)
        tensor.lent = [Lent(part.offset, freed) for part in parts if part.offset is not None]
        tensor.packed = packed
    found: Packed | PackedSparse = tensor.packed
    return found


class _Freed(list[int]):
    """Frees what is added to it."""

    def __init__(self, region: Region) -> None:
        super().__init__()
        self._region = region

    def append(self, offset: int) -> None:
        self._region.free([offset])
