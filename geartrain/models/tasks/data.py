"""Sharding of data across workers, with the same global batches for any number of workers."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor

from geartrain.common.errors import TaskError
from geartrain.training.core.worker import Batch, Batches


def shard_range(total: int, num_shards: int, index: int) -> range:
    """Return contiguous shard `index` of `range(total)`. The first shards take the remainder."""
    size, extra = divmod(total, num_shards)
    start = index * size + min(index, extra)
    return range(start, start + size + (index < extra))


class ShardedBatches(Batches):
    """One worker's batches from an in-memory dataset.

        order of epoch e   = permutation drawn from (seed, e)
        global batch k     = the k-th `batch` samples of its epoch's order; an epoch's last, partial batch is dropped
        worker r takes     = the r-th contiguous shard of global batch k

    `take(n)` serves strategies that choose their own batch sizes. It reads the worker's local stream: its contiguous
    shard of each epoch's order, so the workers together see each sample once per epoch. The two modes keep separate
    positions, and mixing them on one worker repeats samples.

    Args:
        inputs, targets: Tensors with samples along dim 0.
        rank, num_workers: This worker's rank and the number of workers.
        batch: Global batch size, between `num_workers` and the number of samples.
        seed: Nonnegative shuffling seed.
    """

    def __init__(self, inputs: Tensor, targets: Tensor, *, rank: int, num_workers: int, batch: int, seed: int) -> None:
        if not num_workers <= batch <= len(inputs):
            raise TaskError(
                f"a global batch of {batch} cannot be split: give at least one sample per worker ({num_workers}) "
                f"and at most all samples ({len(inputs)})"
            )
        self._inputs, self._targets = inputs, targets
        self._rank, self._num_workers, self._batch, self._seed = rank, num_workers, batch, seed
        self._shard = shard_range(batch, num_workers, rank)
        self._next_batch, self._next_sample = 0, 0
        self._orders: dict[int, Tensor] = {}

    def set_local_batch_sizes(self, sizes: Sequence[int]) -> None:
        """Set the local batch size of each worker; see `Batches.set_local_batch_sizes`."""
        start = sum(sizes[: self._rank])
        self._shard = range(start, start + sizes[self._rank])

    def take(self, num_samples: int | None = None) -> Batch:
        """Return this worker's shard of the next global batch, or `num_samples` from its local stream.

        In both cases the batch's weight is its size divided by the global batch size.
        """
        indices = self._next_batch_indices() if num_samples is None else self._next_stream_indices(num_samples)
        return Batch(self._inputs[indices], self._targets[indices], len(indices) / self._batch)

    def _next_batch_indices(self) -> Tensor:
        epoch, position = divmod(self._next_batch, len(self._inputs) // self._batch)
        self._next_batch += 1
        shard, start = self._shard, position * self._batch
        return self._epoch_order(epoch)[start + shard.start : start + shard.stop]

    def _next_stream_indices(self, num_samples: int) -> Tensor:
        if num_samples < 1:
            raise TaskError(f"a worker takes at least one sample, not {num_samples}")
        shard = shard_range(len(self._inputs), self._num_workers, self._rank)
        chunks, needed = [], num_samples
        while needed:
            epoch, position = divmod(self._next_sample, len(shard))
            count = min(needed, len(shard) - position)
            start = shard.start + position
            chunks.append(self._epoch_order(epoch)[start : start + count])
            self._next_sample += count
            needed -= count
        return torch.cat(chunks)

    def _epoch_order(self, epoch: int) -> Tensor:
        if epoch not in self._orders:
            permutation = np.random.default_rng([self._seed, epoch]).permutation(len(self._inputs))
            # The two streams may stand in different epochs; older orders are not needed again.
            self._orders = {**dict(list(self._orders.items())[-1:]), epoch: torch.from_numpy(permutation)}
        return self._orders[epoch]

    def state_dict(self) -> dict[str, Any]:
        return {"next_batch": self._next_batch, "next_sample": self._next_sample, **self._identity()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Resume from a saved position. Raises `TaskError` if the batch size or sample order differs.

        The position in the global batches is independent of the number of workers. If that number has changed, the
        local stream resumes at the same fraction of an epoch.
        """
        expected = self._identity()
        saved_workers, current_workers = state.get("num_workers", 1), expected["num_workers"]
        del expected["rank"], expected["num_workers"]
        if mismatches := [
            f"{key} {state.get(key)!r}, here {expected[key]!r}" for key in expected if state.get(key) != expected[key]
        ]:
            raise TaskError(f"the saved place in the data is of another run: {'; '.join(mismatches)}")
        self._next_batch, self._next_sample = (
            state["next_batch"],
            state["next_sample"] * saved_workers // current_workers,
        )

    def _identity(self) -> dict[str, Any]:
        return {
            "rank": self._rank,
            "num_workers": self._num_workers,
            "batch": self._batch,
            "seed": self._seed,
            "num_samples": len(self._inputs),
        }
