"""Tuning of Python's garbage collector for code that allocates many long-lived objects."""

from __future__ import annotations

import gc
from collections.abc import Iterator
from contextlib import contextmanager

_has_frozen_objects = False  # remembered, because counting them takes as long as a collection


@contextmanager
def collect_garbage_less_often(threshold: int) -> Iterator[None]:
    """Collect only after at least `threshold` net allocations within the block. A disabled collector stays off."""
    previous = gc.get_threshold()
    gc.set_threshold(max(previous[0], threshold) if previous[0] else 0, *previous[1:])
    try:
        yield
    finally:
        gc.set_threshold(*previous)


def freeze_objects() -> None:
    """Exclude all existing objects from garbage collection."""
    global _has_frozen_objects
    gc.freeze()
    _has_frozen_objects = True


@contextmanager
def collect_only_new_garbage() -> Iterator[None]:
    """Hide all older objects from collections within the block. With PyTorch, a pass over them takes 0.1 s."""
    global _has_frozen_objects
    _has_frozen_objects = _has_frozen_objects or gc.get_freeze_count() > 0
    if _has_frozen_objects:  # whoever has frozen them wants them to stay so
        yield
        return
    freeze_objects()
    try:
        yield
    finally:
        gc.unfreeze()
        _has_frozen_objects = False
