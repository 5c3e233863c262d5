"""Tuning of Python's garbage collector and of C's allocator, for code that allocates many objects."""

from __future__ import annotations

import ctypes
import gc
import sys
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def collect_garbage_less_often(threshold: int) -> Iterator[None]:
    """Collect only after at least `threshold` net allocations within the block. A disabled collector stays off."""
    previous = gc.get_threshold()
    gc.set_threshold(max(previous[0], threshold) if previous[0] else 0, *previous[1:])
    try:
        yield
    finally:
        gc.set_threshold(*previous)


def release_free_memory() -> None:
    """Return the pages of freed blocks to the operating system, if the C library is glibc.

    It often cannot reuse the block of a freed tensor for the next one, because that must be aligned. With many threads,
    the process then grows in every step, although the memory in use does not.
    """
    if sys.platform == "linux" and hasattr(libc := ctypes.CDLL(None), "malloc_trim"):
        libc.malloc_trim(0)
