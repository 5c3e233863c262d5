"""Gives a loop its batches as Accelerate's loader does, and lets it accumulate any number of them in a step."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from typing import Any

from accelerate.utils import send_to_device


def iterate_as_prepared(
    prepared: Any, batches: Iterator[tuple[Any, bool]], num_microbatches: int, ends_step: Callable[[], bool]
) -> Iterator[Any]:
    """Like the loader `prepared`, move the batches to the device and end the accumulation with the epoch.

    Args:
        prepared: With a true attribute `counts_batches`, the loop gets all passes of each step.
        batches: Each with whether it is the last of the epoch.
    """
    device = prepared.device if hasattr(prepared, "device") else prepared.state.device
    prepared.begin()
    try:
        follow = _follow_step_ends(prepared.gradient_state, num_microbatches, ends_step)
        with nullcontext() if getattr(prepared, "counts_batches", False) else follow:
            for batch, ends_epoch in batches:
                prepared.end_of_dataloader = ends_epoch
                yield batch if device is None else send_to_device(batch, device)
    finally:
        prepared.end()


@contextmanager
def _follow_step_ends(state: Any, num_microbatches: int, ends_step: Callable[[], bool]) -> Iterator[None]:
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
