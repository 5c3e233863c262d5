"""Lets `accelerator.skip_first_batches` move a sharded loader. Its own result would bypass the job."""

from __future__ import annotations

import functools
from typing import Any


@functools.cache
def redirect_skipping() -> None:
    """From now on, a loader that has a method `skip_first_batches` skips by itself."""
    from accelerate import Accelerator

    original = getattr(Accelerator, "skip_first_batches", None)
    if original is None:
        return

    @functools.wraps(original)
    def skip_first_batches(accelerator: Any, dataloader: Any, num_batches: int = 0) -> Any:
        if not hasattr(dataloader, "skip_first_batches"):
            return original(accelerator, dataloader, num_batches)
        dataloader.skip_first_batches(num_batches)
        return dataloader

    Accelerator.skip_first_batches = skip_first_batches
