"""How a node divides its share of an elastic job's batch among its workers and micro-batches."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace

from geartrain.common.errors import ConfigurationError
from geartrain.common.job_record import JobSpec
from geartrain.common.options import Option
from geartrain.common.sharing import Division, Sharing
from geartrain.core.context import Context
from geartrain.core.splits import share_ranges, split_into_microbatches
from geartrain.core.strategy import Strategy
from geartrain.core.task.definition import Task
from geartrain.core.task.sharing import declared_sharing, node_sharing
from geartrain.core.task.splitting import min_microbatch_size
from geartrain.core.task_worker import TaskWorker
from geartrain.core.training_step import HookedWorker
from geartrain.elastic.shares import Capacity, divide
from geartrain.runtime.launch.launch import LaunchedJob
from geartrain.trainer.loop.elastic_config import ElasticConfig
from geartrain.trainer.loop.fixed_sharing import on_first_process, pass_size
from geartrain.trainer.loop.settings import TrainingSettings


def first_finding(
    launch: LaunchedJob, config: ElasticConfig, task: Task, strategy: Strategy, workers: int, batch: int, device: str
) -> Sharing | None:
    """Test the task before this node joins. All its processes call this.

    The main node tests only the loss, and only if it divides its batches even when it is alone.
    """
    limit = min(config.micro_batch or pass_size(strategy, workers, batch), batch)
    if config.is_main and limit == batch and not strategy.may_use_microbatches(workers):
        return declared_sharing(task)
    watches_state = not (config.is_main or task.local_data)
    own_device = None if strategy.splits_model else device
    return on_first_process(launch, lambda: node_sharing(task, limit, own_device, watches_state=watches_state))


def with_moving_state(finding: Sharing, job: JobSpec, worker: HookedWorker) -> Sharing:
    """Return what is left of another node's `finding` if each pass moves the model's state, as spectral norm does.

    A task's shares are consecutive rows, which with several passes would meet other states than on one machine.
    """
    has_one_pass = job.loader_batch == job.batch and isinstance(worker, TaskWorker)
    if has_one_pass or not finding.writes_in_each_pass or finding.division is Division.NOTHING:
        return finding
    reason = (
        "each forward pass writes into the model's state, and a step is not a single pass on one worker.\n"
        "  write the state in the task's after_step instead"
    )
    return replace(finding, division=Division.NOTHING, reason=reason)


def is_coupled(sharing: Sharing) -> bool:
    """Return whether no weighting makes the parts of a micro-batch add up."""
    return sharing.division is Division.WHOLE or not sharing.weightings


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

    @property
    def limit(self) -> int | None:
        """The most samples that a worker can compute at once, if the user or a lack of memory has set a limit."""
        return self.max_size if self._given_size or self.has_halved else None

    def check_part(self, min_part: int) -> None:
        """Raise `ConfigurationError` if this node's micro-batches are too small for batch norm."""
        if self._given_size is not None and self._given_size < min_part:
            raise ConfigurationError(
                "with batch norm, a node computes at least {} samples at once, but this one has {}",
                min_part,
                Option("micro_batch", self._given_size),
            )

    def can_keep_whole(self, node_share: int, unit: int) -> bool:
        """Return whether whole micro-batches of `unit` give each worker enough samples, also in its last one."""
        has_enough = math.ceil(node_share / unit) >= self._num_shards and (node_share % unit or unit) >= self._min_size
        return self._holds_replica and has_enough and unit <= (self.limit or unit)

    def check_unit(self, unit: int, reason: str) -> None:
        """Raise `ConfigurationError` unless this node can run the job's whole micro-batches of `unit` samples."""
        reason = f"{reason}, so the job's micro-batches of {unit} samples must stay whole"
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
        """Return this worker's part of the node's positions. With `unit`, its micro-batches stay whole."""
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
            return WorkerShare(positions, self.microbatch_sizes(len(own), unit))
        # Workers that shard a model communicate in every pass, so they need the same number of micro-batches.
        count = self._num_microbatches([len(own)] if self._holds_replica else shares)
        return WorkerShare(positions, split_into_microbatches(len(own), count))

    def microbatch_sizes(self, count: int, unit: int | None) -> list[int]:
        """Return the passes in which a worker with a whole replica computes `count` samples. See `split`."""
        if unit is not None:
            return [min(unit, count - start) for start in range(0, count, unit)]
        return split_into_microbatches(count, max(1, self._num_microbatches([count])))

    def _num_microbatches(self, shares: Sequence[int]) -> int:
        if self._fixed_count is not None:
            return self._fixed_count
        needed = math.ceil(max(shares) / self.max_size)
        possible = min(shares) // self._min_size
        return min(needed, possible)
