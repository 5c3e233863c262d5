"""Counts the bytes of GPU memory and of pinned host memory in this process.

A storage counts from its creation until it is freed or resized. The allocator's cache and the workspaces of kernels
are not modeled. Tests read the counts with `torch.cuda.memory_allocated`, `max_memory_allocated` and
`host_memory_stats`.
"""

import weakref
from dataclasses import dataclass

import torch

from tests.fake_cuda import sanitizer, streams

CAPACITY = 80 * 2**30
_GRANULARITY = 512  # PyTorch's CUDA allocator rounds sizes up to this


@dataclass
class Usage:
    current: int = 0
    peak: int = 0

    def add(self, nbytes):
        with streams.lock:
            self.current += nbytes
            self.peak = max(self.peak, self.current)

    def reset_peak(self, index=None):
        self.peak = self.current


gpu = Usage()
pinned = Usage()


def _allocate(storage, usage, nbytes, block):
    usage.add(nbytes)
    weakref.finalize(block, usage.add, -nbytes)
    storage.block = block  # PyTorch keeps a storage's attributes for as long as its memory


def track(storage, index):
    """Count a storage on GPU `index`, if it is new or has been resized."""
    nbytes = storage.nbytes()
    if not hasattr(storage, "block") or storage.block.nbytes != nbytes:
        storage.gpu_index = index
        _allocate(storage, gpu, nbytes + -nbytes % _GRANULARITY, sanitizer.allocate(nbytes))


def pin(tensor):
    """Mark the memory of a new CPU tensor as pinned, and return the tensor."""
    if not tensor.is_cpu:
        raise RuntimeError(f"only CPU tensors can be pinned, but this one is on {tensor.device}")
    torch.cuda.init()
    storage = tensor.untyped_storage()
    _allocate(storage, pinned, storage.nbytes(), sanitizer.Block(storage.nbytes()))
    return tensor


def is_pinned(tensor):
    return tensor.is_cpu and torch._C._has_storage(tensor) and hasattr(tensor.untyped_storage(), "block")
