"""One worker's samples in an elastic job, where its part of the global batch changes and a step may be repeated."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

from geartrain.core.task.batch import Batch, Batches
from geartrain.core.task.definition import Task, data_sources
from geartrain.core.task.sharded_batches import PREFETCH_FACTOR, ShardedBatches


class JobBatches(Batches):
    """Reads any range of any global batch. The global batches are those of a single process.

    With `Task.local_data`, only the length of the range matters, and the samples are the next ones of this node's data.

    Args:
        shard, num_shards: This worker's data shard within its node.
        batch, seed: The global batch size, and the seed of the data order.

    Attributes:
        loader: The task's loader.
    """

    def __init__(self, task: Task, shard: int, num_shards: int, batch: int, seed: int) -> None:
        self._task = task
        self._batch = batch
        self._seed = seed
        self._num_shards = num_shards
        self._step = -1
        self._positions = range(0)
        self._step_start = 0  # where the selected step begins in a local dataset
        self._num_taken = 0  # the global batches that a task's own loader has returned
        self._global_batch: Batch | None = None
        if not task.local_data:
            self.loader = task.batches(0, 1, batch, seed)
            return
        # The node's own dataset may be smaller than the job's batch.
        size = task.num_train_samples() if "train_data" in data_sources(task) else None
        self.loader = task.batches(shard, num_shards, min(batch, size or batch), seed)

    def select(self, step: int, positions: range, planned_positions: Callable[[int], range] | None = None) -> None:
        """Make `take` return these positions of global batch `step`. Call it for every step, also on standby.

        Args:
            planned_positions: Returns those of a later step, as far as they are known.
        """
        is_repeated = step == self._step
        self._step = step
        self._positions = positions
        loader = self.loader
        if not isinstance(loader, ShardedBatches):
            return
        if not self._task.local_data:
            loader.seek(step, positions, planned_positions)
            if not positions:
                loader.skip()
        elif is_repeated and not loader.source.is_stream:  # a stream might have to be read again from its start
            loader.next_sample = self._step_start
        self._step_start = loader.next_sample

    def unselect(self) -> None:
        """Go back to before the selected step, which has failed, so that `state_dict` does not count its samples."""
        self.select(self._step, self._positions)

    def take(self, num_samples: int | None = None) -> Batch:
        assert num_samples is None, "the job decides the number of samples"
        count = len(self._positions)
        if self._task.local_data:
            return replace(self.loader.take(count), weight=count / self._batch)
        if isinstance(self.loader, ShardedBatches):
            return self.loader.take()
        return self._read_global_batch().slice(self._positions.start, self._positions.stop)

    def _read_global_batch(self) -> Batch:
        """Return the selected batch of a task's own loader, which can only move forward."""
        if self._global_batch is not None and self._num_taken == self._step + 1:
            return self._global_batch
        if self._num_taken > self._step:
            self.loader = self._task.batches(0, 1, self._batch, self._seed)
            self._num_taken = 0
        for _ in range(self._num_taken, self._step):
            self.loader.take()
        self._global_batch = self.loader.take()
        self._num_taken = self._step + 1
        return self._global_batch

    @property
    def local_samples(self) -> int | None:
        """The size of this node's local data, or None if the data is the job's. Streams count equally."""
        if not self._task.local_data:
            return None
        return self._task.num_train_samples() or 1

    @property
    def local_position(self) -> int | None:
        """How many samples this node has read of its local data, or None if the data is the job's."""
        if not (self._task.local_data and isinstance(self.loader, ShardedBatches)):
            return None
        return self.loader.next_sample * self._num_shards

    @local_position.setter
    def local_position(self, position: int) -> None:
        if isinstance(self.loader, ShardedBatches):
            self.loader.next_sample = position // self._num_shards
            self._step_start = self.loader.next_sample

    @property
    def prefetch_steps(self) -> int:
        """How many steps the loader's processes load ahead."""
        if self._task.local_data or not isinstance(self.loader, ShardedBatches):
            return 0
        return PREFETCH_FACTOR * self.loader.source.loader_workers

    @property
    def is_shared_stream(self) -> bool:
        """Whether a new node should get `state_dict`, so that it need not read all earlier samples."""
        return isinstance(self.loader, ShardedBatches) and self.loader.source.is_stream and not self._task.local_data

    def state_dict(self) -> dict[str, Any]:
        if isinstance(self.loader, ShardedBatches):
            return self.loader.state_dict()
        return {"loader": self.loader.state_dict(), "num_taken": self._num_taken}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        if isinstance(self.loader, ShardedBatches):
            self.loader.load_state_dict(state)
        else:
            self.loader.load_state_dict(state["loader"])
            self._num_taken = state["num_taken"]
