"""Keeps the shares of a fixed set of workers in proportion to their measured speeds, as `auto` requests."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import TYPE_CHECKING

from geartrain.checkpoint.barrier import CheckpointBarrier
from geartrain.core.context import Context
from geartrain.core.shares import Capacity, SpeedMeter, divide, split_global_batch, split_into_microbatches
from geartrain.core.task.batch import Batches
from geartrain.core.task.dry_run import has_batch_norm
from geartrain.core.task.sharded_batches import ShardedBatches
from geartrain.core.task.splitting import can_accumulate, has_coupled_loss, may_communicate
from geartrain.core.task_worker import TaskWorker
from geartrain.core.training_step import ComputedGradients
from geartrain.core.worker import Worker

if TYPE_CHECKING:
    from geartrain.trainer.loop.trainer import Trainer

_TIMED_STEPS = 5
"""Only this many steps before each division are timed, because reading the clock waits for the GPU."""

_MIN_INTERVAL_STEPS = 10
_MIN_INTERVAL_SECONDS = 5.0  # on a real clock, where the workers' meeting takes time

_MIN_SPEEDUP = 1.15
"""Equal workers must keep their shares despite noise, so that their runs stay reproducible."""


class Balancer:
    """Divides the batch anew from time to time. All workers call `begin_step` before every step.

    A worker that becomes too slow for one sample stands by. It computes no gradients, but stays in the collectives.

    Attributes:
        shares: The current samples per step of each worker.
        num_changes: How often they have changed.
    """

    def __init__(
        self, trainer: Trainer, ctx: Context, worker: TaskWorker, batches: ShardedBatches, shares: Sequence[int] | None
    ) -> None:
        self._ctx = ctx
        self._worker = worker
        self._batches = batches
        self._batch = trainer.batch
        self._period = trainer.strategy.steps_per_period
        self._barrier = CheckpointBarrier(ctx)
        self._meter = SpeedMeter()
        self._next_division: int | None = None
        even_shares = split_global_batch(trainer.batch, range(ctx.num_workers))
        self.shares = list(shares or even_shares)
        self.num_changes = 0
        self._last_division = 0
        # The buffers of a standby worker would fall behind, and it may be the one that saves them.
        saved = worker.model.state_dict().keys()
        self._allows_standby = not any(name in saved for name, _ in worker.model.named_buffers())
        # Only the first share is known to fit in memory.
        self._microbatch_size = math.ceil(self.shares[ctx.rank] / (trainer.strategy.num_microbatches or 1))

    def begin_step(self, step: int) -> None:
        """Set this worker's share of `step`. On standby, pass over its batch."""
        if self._next_division is None:
            self._next_division = self._end_of_period(step + _MIN_INTERVAL_STEPS)
        if step == self._next_division:
            interval = self._divide(step)
            self._next_division = self._end_of_period(step + interval)
        is_timed = step >= self._next_division - _TIMED_STEPS
        self._worker.on_gradients = self._record if is_timed else None
        if self.stands_by:
            self._batches.skip()

    @property
    def stands_by(self) -> bool:
        """Whether this worker has no samples in the current step."""
        return self.shares[self._ctx.rank] == 0

    def _end_of_period(self, step: int) -> int:
        return math.ceil(step / self._period) * self._period

    def _record(self, computed: ComputedGradients) -> None:
        self._meter.add(computed.samples, computed.seconds)

    def _divide(self, step: int) -> int:
        """Agree on new shares, and return the number of steps for which they hold."""
        self._worker.pause()
        if self.stands_by:  # trying it again costs a whole interval, so that has to be rarer than in an elastic job
            self._meter.skip((step - self._last_division) // self._end_of_period(_MIN_INTERVAL_STEPS))
        self._last_division = step
        speeds = self._barrier.arrive_and_wait("speeds measured", step, self._meter.speed)
        capacities = [Capacity(speed=speeds.get(rank)) for rank in range(self._ctx.num_workers)]
        shares = divide(
            self._batch, capacities, previous=self.shares, min_speedup=_MIN_SPEEDUP, allow_standby=self._allows_standby
        )
        if shares[self._ctx.rank] > 0:
            self._meter = SpeedMeter()
        ends_standby = any(new > 0 and old == 0 for new, old in zip(shares, self.shares, strict=True))
        if shares != self.shares:
            self.shares = shares
            self.num_changes += 1
            self._batches.set_local_batch_sizes(shares)
            own_share = shares[self._ctx.rank]
            count = math.ceil(own_share / self._microbatch_size)
            self._worker.microbatch_sizes = split_into_microbatches(own_share, count)

        if self._ctx.control_plane.has_virtual_clock or ends_standby:
            return _MIN_INTERVAL_STEPS
        steps_per_second = sum(capacity.speed or 0.0 for capacity in capacities) / self._batch
        return max(_MIN_INTERVAL_STEPS, math.ceil(_MIN_INTERVAL_SECONDS * steps_per_second))


def allow_fewer_microbatches(trainer: Trainer, ctx: Context, worker: Worker, shares: Sequence[int] | None) -> None:
    """If the shares are unequal, let a worker with fewer samples than `num_microbatches` run them one by one."""
    count = trainer.strategy.num_microbatches or 1
    if count == 1 or not isinstance(worker, TaskWorker) or not trainer.strategy.can_skip_steps:
        return
    if shares is None:
        shares = split_global_batch(trainer.batch, range(ctx.num_workers))
        if count > max(shares):  # the step reports this mistake
            return
    if shares[ctx.rank] >= count:
        return
    if ctx.uses_meta_tensors or not may_communicate(trainer.task, worker.model):
        worker.allows_fewer_microbatches = True


def create_balancer(
    trainer: Trainer, ctx: Context, worker: Worker, batches: Batches, shares: Sequence[int] | None
) -> Balancer | None:
    """Return a balancer if the run asks for one, and other shares would not change what it learns."""
    strategy = trainer.strategy
    if not trainer.adapts_shares or ctx.num_workers == 1 or ctx.members_can_change or ctx.uses_meta_tensors:
        return None
    if not isinstance(worker, TaskWorker) or not strategy.can_skip_steps or strategy.requirements.dynamic_batch_size:
        return None
    if not isinstance(batches, ShardedBatches) or batches.source.has_clients or batches.is_sharded_stream:
        return None
    if has_batch_norm(worker.model):
        return None
    task = trainer.task
    needs_fixed_shares = has_coupled_loss(task, worker.model) or may_communicate(task, worker.model)
    can_rebalance = can_accumulate(task) and not needs_fixed_shares
    votes = CheckpointBarrier(ctx).arrive_and_wait("loss tested", 0, can_rebalance)
    if not all(votes.values()):
        return None
    return Balancer(trainer, ctx, worker, batches, shares)
