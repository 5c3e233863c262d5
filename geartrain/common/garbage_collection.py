"""Tuning of Python's garbage collector for code that allocates many long-lived objects."""

from __future__ import annotations

import gc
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
