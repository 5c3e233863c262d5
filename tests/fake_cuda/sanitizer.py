"""Finds races: two uses of the same memory, one of them a write, that no wait orders.

Unlike `torch.cuda._sanitizer`, it knows overlapping views, pinned memory, and the reuse of freed memory.
"""

import weakref
from collections import defaultdict
from dataclasses import dataclass, field
from types import SimpleNamespace

import numpy as np

from tests.fake_cuda import activity, streams

races = []
"""A description of each race in this process. Raising an error would let the code under test catch it."""

_freed_blocks = defaultdict(list)  # by the stream that allocated them


@dataclass
class Block:
    """The uses of a storage's memory.

    Attributes:
        known_streams: The stream that allocated it, and those given to `record_stream`.
        uses: By stream, the latest kernel for each (layout, is_write), oldest first.
        unprotected: The latest kernel of each stream that the allocator does not know about.
        inherited: The unprotected kernels of freed tensors whose memory this may be.
    """

    nbytes: int
    known_streams: set = field(default_factory=set)
    uses: dict = field(default_factory=dict)
    unprotected: dict = field(default_factory=dict)
    inherited: list = field(default_factory=list)


def allocate(nbytes):
    """Return a block of GPU memory. The caching allocator may reuse any that was allocated on the current stream."""
    stream = streams.current.stream
    block = Block(nbytes, known_streams={stream})
    with streams.lock:
        pool = _freed_blocks[stream]
        for _ in range(len(pool)):
            size, kernels = pool.pop(0)
            running = [kernel for kernel in kernels.values() if not kernel.precedes(stream)]
            if running and 0 < nbytes <= size:
                block.inherited += running
            elif running:
                pool.append((size, kernels))
    weakref.finalize(block, pool.append, (nbytes, block.unprotected))
    return block


def record_stream(tensor, stream):
    block = tensor.untyped_storage().block
    block.known_streams.add(stream.stream_id)
    block.unprotected.pop(stream.stream_id, None)


def launch(name, stream, read, written, *, keeps_tensors_alive=False):
    """Launch a kernel on the stream with the ID `stream`, and check the tensors that it uses."""
    uses = []
    for tensors, is_write in ((read, False), (written, True)):
        for tensor in tensors:
            block = getattr(tensor.untyped_storage(), "block", None)
            if block is not None and tensor.numel():  # CUDA is done with pageable memory when a launch returns
                uses.append((block, _layout(tensor), is_write))
    with streams.lock:
        kernel = streams.launch(name, stream)
        for block, layout, is_write in uses:
            _check(block, layout, kernel, is_write)
        for block, layout, is_write in uses:
            kernels = block.uses.setdefault(stream, {})
            kernels.pop((layout, is_write), None)
            kernels[layout, is_write] = kernel
            if stream not in block.known_streams and not keeps_tensors_alive:
                block.unprotected[stream] = kernel


def check_host_read(tensor):
    """Check that no copy is still writing to a pinned tensor."""
    with streams.lock:
        read = streams.Kernel("a read", streams.HOST, 0, activity.caller())
        _check(tensor.untyped_storage().block, _layout(tensor), read, is_write=False)


def _check(block, layout, kernel, is_write):
    while block.inherited:
        earlier = block.inherited.pop()
        if not earlier.precedes(kernel.stream):
            races.append(f"{kernel} may reuse memory that was freed during {earlier}; record_stream is missing")
    for kernels in block.uses.values():
        for (earlier_layout, was_write), earlier in reversed(kernels.items()):
            if earlier.precedes(kernel.stream):
                break  # so do the older kernels of that stream
            if (is_write or was_write) and np.shares_memory(_as_array(*earlier_layout), _as_array(*layout)):
                races.append(f"{kernel} does not wait for {earlier}")
                return


def _layout(tensor):
    return tensor.storage_offset(), tuple(tensor.shape), tensor.stride(), tensor.element_size()


def _as_array(offset, shape, strides, element_size):
    """Return an array that is laid out like a tensor in its storage, for overlap tests. It must never be read."""
    base_address = 4096
    interface = {
        "version": 3,
        "data": (base_address + offset * element_size, True),
        "shape": shape,
        "strides": tuple(stride * element_size for stride in strides),
        "typestr": f"|V{element_size}",
    }
    return np.asarray(SimpleNamespace(__array_interface__=interface))
