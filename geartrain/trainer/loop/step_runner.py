"""What surrounds `Worker.step`: seeding, the loss's process group, the moving average and the step's log entry."""

from __future__ import annotations

import math
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from functools import partial
from typing import Any

from torch import Tensor
from torch.distributed import ProcessGroup
from torch.optim import Optimizer

from geartrain.common.compute_accounting import untimed
from geartrain.common.seeding import derive_seed
from geartrain.common.torch_compat import RankView
from geartrain.core.context import Context
from geartrain.core.membership import RepeatStep
from geartrain.core.protocols import (
    HasOptimizerStep,
)
from geartrain.core.strategy_metrics import checked_metrics
from geartrain.core.sync_batch_norm import (
    SyncBatchNormMode,
    join_own_group,
    list_data_parallel_groups,
)
from geartrain.core.task.loss import PartWeighting, weighting_parts
from geartrain.core.task.loss_group import loss_group, without_collectives
from geartrain.core.task.rng import seed_rng
from geartrain.core.task.sharing import cheapest_weighting
from geartrain.core.training_step import HookedWorker
from geartrain.core.worker import StepResult, Worker
from geartrain.trainer.loop.loop_clock import LoopClock, paused_time_values
from geartrain.trainer.loop.moving_average import MovingAverage
from geartrain.trainer.loop.parameter_guard import ParameterGuard
from geartrain.trainer.loop.settings import TrainingSettings
from geartrain.trainer.loop.work import StepInput


class StepRunner:
    """Runs the steps of one worker. For each, call `begin`, `run` and `end`.

    Args:
        reason_to_skip_step: See `Rounds.reason_to_skip_step`.
    """

    def __init__(
        self,
        training: TrainingSettings,
        ctx: Context,
        worker: Worker,
        guard: ParameterGuard,
        average: MovingAverage,
        reason_to_skip_step: str | None,
    ) -> None:
        self._training = training
        self._ctx = ctx
        self._worker = worker
        self._guard = guard
        self._average = average
        self._optimizer: Optimizer | None = None
        if isinstance(worker, HasOptimizerStep):
            self._optimizer = worker.optimizer_step.optimizer
        self._steps_at_zero_lr = 0  # in a row
        self._rng_stream, _ = training.strategy.data_shard(ctx.rank, ctx.num_workers)
        self._data_group = None  # the workers that run the same forward passes on the other shards of the batch
        may_communicate = training.task.sync_batch_norm or not ctx.uses_meta_tensors
        has_fixed_passes = training.strategy.can_skip_steps or not training.strategy.requirements.dynamic_batch_size
        if may_communicate and has_fixed_passes:
            list_groups = partial(list_data_parallel_groups, training.strategy, ctx.num_workers)
            rank_groups = ctx.control_plane.compute_once(("data groups", str(training.strategy)), list_groups)
            self._data_group = join_own_group(ctx, rank_groups)
        self._loss_group: ProcessGroup | RankView | None = self._data_group
        if self._data_group is not None and reason_to_skip_step is not None:
            self._loss_group = without_collectives(self._data_group, reason_to_skip_step)
        self._weighting = PartWeighting(cheapest_weighting(training.sharing), training.batch)
        self._batch_norm_mode: AbstractContextManager[Any] = nullcontext()
        if training.task.sync_batch_norm:
            self._batch_norm_mode = SyncBatchNormMode(self._data_group)

    def begin(self, step: int) -> None:
        """Log the beginning of `step`, and seed its random numbers."""
        ctx = self._ctx
        ctx.mark_step(step, "begin")
        if not ctx.uses_meta_tensors:
            # Random numbers depend only on the seed, the data shard and the step. So they stay correct after resuming
            # with another layout, where saved generator states would not.
            seed_rng(derive_seed(ctx.node_seed, self._rng_stream, f"step {step}"))
        if self._has_zero_lr():
            self._steps_at_zero_lr += 1
        else:
            self._steps_at_zero_lr = 0

    def run(self, work: StepInput, recover: Callable[[Exception], StepResult]) -> StepResult:
        """Run forward, backward, the strategy's exchange and the optimizer step. See `WorkSource.recover`."""
        if work.batches is not None:
            try:
                with self._batch_norm_mode, loss_group(self._loss_group), weighting_parts(self._weighting):
                    result = self._guard.step(work.step, work.batches, work.train)
            except RepeatStep:
                raise
            except Exception as error:
                result = recover(error)
        elif work.is_member:
            result = self._guard.skip_step(work.step)
        else:
            with untimed():  # an absent worker only advances its schedule
                result = self._guard.skip_step(work.step)
        self._average.update()
        return result

    def end(self, step: int, result: StepResult, clock: LoopClock) -> StepResult:
        """Log the end of `step`, and return `result` with the strategy's metrics as numbers."""
        if result.values:
            result = replace(result, values=checked_metrics(result.values))
        loss = result.deferred_loss or result.loss
        if self._ctx.node_role.rejects_nonfinite_updates and loss is not None and not math.isfinite(float(loss)):
            # The job rejects this contribution and continues, so the step counts as one without samples.
            result = replace(result, loss=None, deferred_loss=None, samples=0, items=None)
            loss = None
        values: dict[str, Any] = {"loss": loss, "samples": result.samples}
        if result.items is not None:
            values["items"] = result.items
        if result.staleness is not None:
            values["staleness"] = result.staleness
        values |= paused_time_values(clock.paused_seconds)
        self._ctx.mark_step(step, "end", **values, **result.values)
        return result

    def warnings(self) -> list[str]:
        """Return warnings about the moving average, the loss scale, the exchange and the learning rate."""
        warnings = list(self._average.warnings(self._training.steps))
        if isinstance(self._worker, HookedWorker) and self._worker.optimizer_step.scaler:
            warnings += self._worker.optimizer_step.scaler.notes()
        if isinstance(self._worker, HookedWorker):
            warnings += self._worker.step_hooks.warnings()
        # Many schedules begin or end with one such step. A task that knows its schedule has warned before training.
        if self._steps_at_zero_lr > 1 and not self._training.task.warnings_for_steps(self._training.steps):
            warnings.append(f"the last {self._steps_at_zero_lr} steps had a learning rate of 0; lengthen the schedule")
        return warnings

    def _has_zero_lr(self) -> bool:
        if self._optimizer is None:
            return False
        learning_rates = [group.get("lr") for group in self._optimizer.param_groups]
        # Reading a learning rate that is a tensor would wait for the GPU.
        return all(not isinstance(lr, Tensor) and lr == 0 for lr in learning_rates)
