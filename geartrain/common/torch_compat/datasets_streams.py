"""Inspects the private structure of a Hugging Face `IterableDataset`."""

from __future__ import annotations

from typing import Any


def stream_world_size(dataset: Any) -> int:
    """Return the number of parts that `split_dataset_by_node` has made of a stream, or 1."""
    return 1 if dataset._distributed is None else int(dataset._distributed.world_size)


def stream_skips_or_takes(dataset: Any) -> bool:
    """Return whether `skip` or `take` was applied to a stream, or to any that it was made from."""
    steps = [dataset._ex_iterable]
    while steps:
        step = steps.pop()
        if hasattr(step, "split_when_sharding"):
            return True
        steps += getattr(step, "ex_iterables", [])
        if hasattr(step, "ex_iterable"):
            steps.append(step.ex_iterable)
    return False
