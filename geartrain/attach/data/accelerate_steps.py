"""Lets a loop that accumulates with Accelerate take any number of micro-batches in a step."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any


@contextmanager
def follow_step_ends(state: Any, num_microbatches: int, ends_step: Callable[[], bool]) -> Iterator[None]:
    """Make `accelerator.accumulate` ask `ends_step` instead of counting, if it ends the same steps as the job.

    Args:
        state: Accelerate's `GradientState`. All its instances share their attributes.
    """
    original = getattr(state, "_set_sync_gradients", None)
    if (
        original is None
        or num_microbatches == 1
        or state.num_steps != num_microbatches
        or not state.sync_with_dataloader
    ):
        yield
        return

    def set_sync_gradients(counted: bool) -> None:
        type(state)._set_sync_gradients(state, ends_step())

    state._set_sync_gradients = set_sync_gradients
    try:
        yield
    finally:
        if state._set_sync_gradients is set_sync_gradients:  # an abandoned iterator may end during a later one
            del state._set_sync_gradients
