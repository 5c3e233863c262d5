"""How a node divides its share of an elastic job's batch among its workers and micro-batches."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

from geartrain.common.errors import ConfigurationError
from geartrain.common.options import Option
from geartrain.core.context import Context
from geartrain.core.splits import share_ranges, split_into_microbatches
from geartrain.core.task.splitting import has_coupled_loss, min_microbatch_size
from geartrain.core.task_worker import TaskWorker
from geartrain.core.training_step import HookedWorker
from geartrain.elastic.shares import Capacity, divide
from geartrain.trainer.loop.settings import TrainingSettings


@dataclass(frozen=True)
class WorkerShare:
    """One worker's positions in the global batch, and the sizes of the micro-batches in which it runs them."""

    positions: range
    microbatch_sizes: list[int]


class ShareSplitter:
    """Finds one worker's part of its node's share.

    Args:
        speeds: The relative speeds of the node's data shards, or None if they are equal.
        micro_batch: See `ElasticConfig`.

    Attributes:
        shard: The index of this worker's data shard.
        min_share: The fewest samples with which all the node's workers can take a step.
        max_size: The most samples in a micro-batch.
        has_halved: Whether that has been lowered for lack of memory.
        coupled_microbatch: The micro-batch size that this node proposes for a coupled loss, or None for another loss.

    Raises:
        ConfigurationError: If `micro_batch` does not suit the model or the strategy.
    """

    def __init__(
        self,
        training: TrainingSettings,
        ctx: Context,
        worker: HookedWorker,
        speeds: Sequence[float] | None,
        micro_batch: int | None,
    ) -> None:
        self._training = training
        self.shard, self._num_shards = training.strategy.data_shard(ctx.rank, ctx.num_workers)
        self._speeds = speeds
        self.has_halved = False
        self._holds_replica = isinstance(worker, TaskWorker)
        self._fixed_count = worker.fixed_num_microbatches
        self._given_size = micro_batch

        # By default, a node needs no more memory than it would if it trained alone.
        num_passes = self._num_shards * (training.strategy.num_microbatches or 1)
        self.max_size = self._given_size or math.ceil(training.batch / num_passes)
        self._min_size = min(min_microbatch_size(worker.model), self.max_size, max(1, training.batch // num_passes))
        self._min_worker_share = self._min_size * (self._fixed_count or 1)
        self.min_share = self._num_shards * self._min_worker_share
        if self._fixed_count is not None and self._given_size is not None:
            raise ConfigurationError(
                "a pipeline has a fixed number of micro-batches; give num_microbatches instead of {}",
                Option("micro_batch"),
            )

        is_coupled = training.task.coupled_loss
        if self._holds_replica:
            is_coupled = has_coupled_loss(training.task, worker.model)
        self.coupled_microbatch = min(self.max_size, training.batch) if is_coupled else None

    def check_unit(self, unit: int) -> None:
        """Raise `ConfigurationError` unless this node can run the job's whole micro-batches of `unit` samples."""
        reason = f"the loss couples the samples of a micro-batch, which has {unit} in this job"
        num_units = math.ceil(self._training.batch / unit)
        if not self._holds_replica:
            raise ConfigurationError(
                f"{reason}, but {self._training.strategy} would split them\n"
                "  use ddp or local_sgd, or allow that with Task(coupled_loss=False)"
            )
        if self._given_size is not None and self._given_size < unit:
            raise ConfigurationError(
                "{}, but this node has {}\n  give the node that starts the job the same value",
                reason,
                Option("micro_batch", self._given_size),
            )
        if self._num_shards > num_units:
            raise ConfigurationError(
                "{}, so a step has too few for {} workers\n  give {}, or start the job with a smaller {}",
                reason,
                self._num_shards,
                Option("workers", num_units),
                Option("micro_batch"),
            )

    def limit_to_half_of(self, size: int) -> bool:
        """Lower `max_size`, because a micro-batch of `size` did not fit. Return False if that is not possible."""
        half = math.ceil(size / 2)
        # Workers that shard a model would have to agree on it in the middle of a pass.
        if not self._holds_replica or not self._min_size <= half < min(size, self.max_size):
            return False
        self.max_size = half
        self.has_halved = True
        return True

    def split(self, step: int, node_positions: range, unit: int | None) -> WorkerShare:
        """Return this worker's part of the node's positions. `unit` is the job's micro-batch of a coupled loss."""
        node_share = len(node_positions)
        if node_share == 0:
            return WorkerShare(range(0), [])
        speeds = self._speeds or [1.0] * self._num_shards
        capacities = [Capacity(speed=speed, minimum=self._min_worker_share) for speed in speeds]
        shares = divide(node_share, capacities, unit=unit or 1, allow_standby=False)

        index = self.shard
        if self._training.task.local_data and self._speeds is None:
            # Each worker reads its own shard of the dataset, so they take turns with the larger shares.
            index = (index + step) % self._num_shards
        own = share_ranges(shares)[index]
        positions = node_positions[own.start : own.stop]
        if unit is not None:
            return WorkerShare(positions, [min(unit, len(own) - start) for start in range(0, len(own), unit)])
        # Workers that shard a model communicate in every pass, so they need the same number of micro-batches.
        count = self._num_microbatches([len(own)] if self._holds_replica else shares)
        return WorkerShare(positions, split_into_microbatches(len(own), count))

    def _num_microbatches(self, shares: Sequence[int]) -> int:
        if self._fixed_count is not None:
            return self._fixed_count
        needed = math.ceil(max(shares) / self.max_size)
        possible = min(shares) // self._min_size
        return min(needed, possible)
