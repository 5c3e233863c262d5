"""The object that `attach` returns."""

from __future__ import annotations

import atexit
import math
import sys
import warnings
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from functools import cached_property
from types import TracebackType
from typing import TYPE_CHECKING, Any, Literal, Self, cast

from torch import Tensor
from torch.amp.grad_scaler import GradScaler

from geartrain.attach.data.work_split import LossReduction, WorkPlan
from geartrain.attach.fixed_steps import FixedSteps
from geartrain.attach.steps import EPOCHS_KEY, StepDriver
from geartrain.common.errors import StrategyError
from geartrain.core.hooks import StepHooks
from geartrain.core.optim.optimizer_wrapper import num_optimizer_steps

if TYPE_CHECKING:
    from geartrain.attach.elastic_steps import ElasticSteps
    from geartrain.attach.sharded_loader import ShardedLoader
    from geartrain.attach.tracked_metrics import TrackedMetrics
    from geartrain.common.job_record import JobSpec

PROGRESS_KEY = "job"
"""The entry of `AttachedJob.state_dict` that does not belong to the strategy."""


class AttachedJob:
    """A distributed job, as one of its training loops sees it. All workers must call its methods at the same points.

    As a context manager, it calls `finish` at the end of the block, or `close` after an error.

    Attributes:
        ctx: This worker's `Context`, with its `rank` and `device`. In an elastic job it covers only this node.
    """

    def __init__(self, driver: StepDriver, scaler: GradScaler | None, cleanup: ExitStack) -> None:
        self.driver = driver
        self._progress = driver.progress
        self.ctx = driver.ctx
        self._scaler = scaler
        self._cleanup = cleanup
        self._loader: ShardedLoader | None = None
        self._is_attached = True
        self._previous_stops: dict[str, int] = {}  # of `epochs` and `steps`
        atexit.register(self._close_at_exit)

    @property
    def step_hooks(self) -> StepHooks:
        """The running strategy, for values such as AdaScale's `progress`."""
        return self.driver.dispatcher.step_hooks

    @property
    def elastic(self) -> ElasticSteps | None:
        """The driver's provider in an elastic job, until the main node continues alone."""
        provider = self.driver.provider
        return None if isinstance(provider, FixedSteps) else cast("ElasticSteps", provider)

    @property
    def step(self) -> int:
        """The number of steps that the job has completed. It jumps when this node joins."""
        return self.driver.step

    @property
    def is_main(self) -> bool:
        """Whether this process should evaluate, log and save: rank 0, and in an elastic job, that of the main node."""
        return self.ctx.rank == 0 and self.ctx.node_role.owns_run

    def register(self, *, schedulers: Sequence[Any] = (), state: Sequence[Any] = ()) -> None:
        """Add objects that were created after `attach`, which describes the arguments. Call before the first step."""
        for item in [*schedulers, *state]:
            if not hasattr(item, "state_dict") or not hasattr(item, "load_state_dict"):
                raise StrategyError(
                    f"schedulers and state must have state_dict and load_state_dict, got a {type(item).__name__}"
                )
        self._progress.add_objects(schedulers, state)

    # --- data ---

    def shard(
        self,
        loader: Any,
        *,
        max_share: int | None = None,
        local: bool = False,
        loss_reduction: LossReduction | None = None,
        coupled_loss: Literal[False] | None = None,
    ) -> ShardedLoader:
        """Return a loader that yields this worker's part of each of `loader`'s batches.

        The loader's batch size is the global one, and the loop computes its loss over the samples that it gets.
        Shares follow the measured speeds in elastic jobs and under `auto`, and are otherwise equal. All workers but the
        first get new seeds for their global random generators, so that they draw different noise.
        In an elastic job, the main node's batch size counts, and that of another node is its default `max_share`.

        Args:
            loader: The training `DataLoader`, which Accelerate may have prepared. Of a map-style dataset, each worker
                loads only its own samples. Each reads all of a stream, and collates only its own.
            max_share: The most samples of a batch that fit on this worker's device. If the nodes of an elastic job
                cannot take a whole batch, the rest is dropped, with a warning.
            local: Whether each node has its own dataset. It then counts by the size of that, and an epoch has as many
                samples as all datasets together.
            loss_reduction: Whether the loss is the "mean" or the "sum" over those samples. For a sum, gradients are
                multiplied by the global batch size over this worker's. Every term of the loss must then be such a
                sum: a penalty on the weights would count once per worker. FSDP models need a mean.
                By default the split test finds the weighting. Where it cannot run, a mean is assumed.
            coupled_loss: False accepts any split, without a test. By default, a loss that changes when its batch is
                divided gets whole batches, or on a fixed cluster that lacks enough of them, an error.

        Raises:
            StrategyError: If the loader does not form batches or is already distributed, or the job has a loader.
        """
        from geartrain.attach.data.batch_source import BatchSource
        from geartrain.attach.sharded_loader import ShardedLoader

        self._check_attached()
        count = self.driver.dispatcher.strategy_loop.num_microbatches
        source = BatchSource(loader, count)
        limit = self._samples_per_step("max_share", max_share)
        if (spec := self._job_to_follow()) is not None and spec.loader_batch is not None:
            if source.batch_size < spec.loader_batch:
                limit = limit or source.batch_size * count
            source.set_batch_size(spec.loader_batch)
        self._loader = ShardedLoader(
            source,
            self.driver,
            unit=count,
            max_share=limit,
            max_microbatch=None if limit is None else limit // count,
            local=local,
            loss_reduction=loss_reduction,
            coupled_loss=_checked_coupled_loss(coupled_loss),
        )
        self.driver.dispatcher.guard.require_batches()
        if self.elastic is not None and self.ctx.num_workers == 1 and not (local or self.step_hooks.owns_step):
            from geartrain.attach.data.sampler_probe import check_order_can_be_shared

            self.driver.shielded(lambda: check_order_can_be_shared(source, self._progress.model))
        for scheduler in self._progress.schedules.schedulers:
            if hasattr(scheduler, "split_batches"):  # Accelerate's would otherwise step once for each process
                scheduler.split_batches = True
        return self._loader

    @property
    def ends_step(self) -> bool:
        """Whether the current batch of `shard`'s loader is this worker's last of the step, so that the update follows.

        A loop that accumulates should step its optimizer when this is true, instead of counting. Workers can then take
        whole batches, each its own number of them, which is right for any loss. Still divide the loss by
        `num_microbatches`. A loop that reads this must not count as well.
        """
        if self._loader is None:
            raise StrategyError("job.ends_step needs the training data; call loader = job.shard(loader) first")
        return self._loader.ends_step()

    def epochs(self, *bounds: int) -> Iterator[int]:
        """Like `range(stop)` or `range(start, stop)`, but follow the job's epoch, and stop when the job ends.

        Call `shard` first. A script that has loaded its own checkpoint passes its first epoch as `start`. `step` then
        continues from the optimizer's count of steps, or if that has none, from the length of the skipped epochs.
        """
        self._check_attached()
        if self._loader is None:
            raise StrategyError("job.epochs needs the training data; call loader = job.shard(loader) first")
        epochs = _as_range("job.epochs", bounds)
        self._check_not_exhausted("epochs", epochs, self._progress.position.epoch)
        self.driver.provider.share_setting(EPOCHS_KEY, [epochs.start, epochs.stop, epochs.step])
        if (spec := self._job_to_follow()) is not None:
            main_bounds: Any = spec.settings.get(EPOCHS_KEY)
            epochs = range(*main_bounds) if main_bounds else epochs
        elif self.step == 0 and epochs.start > 0 and self.ctx.node_role.owns_run:
            self._progress.move_to(self._steps_before_epoch(epochs.start))
        return self._loader.epochs(epochs)

    def _steps_before_epoch(self, epoch: int) -> int:
        optimizers = self.driver.dispatcher.optimizers
        if counts := [count for optimizer in optimizers if (count := num_optimizer_steps(optimizer))]:
            return min(counts)
        if epoch == 1 and not any(optimizer.state for optimizer in optimizers):  # the script counts from 1
            return 0
        return epoch * (self._progress.plan.steps_per_epoch or 0)

    def steps(
        self,
        *bounds: int,
        batch_size: int | None = None,
        max_share: int | None = None,
        loss_reduction: LossReduction | None = None,
        coupled_loss: Literal[False] | None = None,
    ) -> Iterator[int]:
        """Like `range(stop)` or `range(start, stop)`, but follow the job's step, and stop when the job ends.

        Take one step per iteration.

        Args:
            batch_size: The global size of each backward pass, of which this worker takes the rows `share`. Without it,
                the loop reads a sharded loader, or each worker loads its own batches.
            max_share, loss_reduction, coupled_loss: See `shard`. The loss of rows is not tested.

        Raises:
            StrategyError: If an earlier call has already taken these steps.
        """
        self._check_attached()
        steps = _as_range("job.steps", bounds)
        if steps.step != 1:
            raise StrategyError(f"job.steps counts the optimizer's steps one by one, so it cannot follow {steps}")
        self._check_not_exhausted("steps", steps, self.step)
        if batch_size is not None:
            plan = WorkPlan(
                batch=self._samples_per_step("batch_size", batch_size),
                unit=self.driver.dispatcher.strategy_loop.num_microbatches,
                max_share=self._samples_per_step("max_share", max_share),
                loss_reduction=loss_reduction,
                coupled_loss=_checked_coupled_loss(coupled_loss),
            )
            if plan != self._progress.plan:
                self.driver.set_plan(plan)
        elif max_share is not None:
            raise StrategyError("max_share limits a share of the global batch; also pass batch_size")
        elif loss_reduction is not None or coupled_loss is not None:
            raise StrategyError(
                "loss_reduction and coupled_loss need a global batch; also pass batch_size, or give them to job.shard"
            )
        if (spec := self._job_to_follow()) is not None:
            steps = range(spec.steps or steps.stop)
        elif steps.start > self.step and self.ctx.node_role.owns_run:
            self.driver.end_step_if_taken()
            self._progress.move_to(steps.start)
        return self.driver.steps(steps.stop, assigns_rows=batch_size is not None)

    def _job_to_follow(self) -> JobSpec | None:
        """On a node that has yet to join, wait for the main node, whose batch size and length replace the script's."""
        node = self.ctx.elastic
        if node is None or node.is_main or self._progress.num_ended_steps > 0 or self._progress.has_ended:
            return None
        return node.wait_for_job()

    def _check_not_exhausted(self, unit: str, values: range, position: int) -> None:
        """A first call may find nothing to do, if the script has resumed a finished job."""
        previous_stop = self._previous_stops.get(unit, 0)
        self._previous_stops[unit] = values.stop
        if values and values.stop <= min(previous_stop, position) and not self._progress.has_ended:
            raise StrategyError(
                f"job.{unit} counts the {unit} of the whole job, and the first {values.stop} are already done, so this "
                f"loop would be empty.\n  loop once over job.{unit}(total), with the total of all your loops"
            )

    def _samples_per_step(self, name: str, samples: int | None) -> int | None:
        if samples is None:
            return None
        if not isinstance(samples, int) or samples < 1:
            raise StrategyError(f"{name} must be a positive number of samples, got {samples!r}")
        return samples * self.driver.dispatcher.strategy_loop.num_microbatches

    @property
    def share(self) -> list[int]:
        """This worker's rows of the global batch in the current iteration of `steps`. It is never empty."""
        if self.driver.row_data.rows is None:
            raise StrategyError("job.share is known only inside `for step in job.steps(count, batch_size=...)`")
        return self.driver.row_data.rows

    # --- losses and metrics ---

    def set_loss_denominator(self, count: float | Tensor) -> None:
        """Weight this worker by the items, such as tokens, over which its loss of this step is a mean.

        Call it once per step, before the last backward pass. Otherwise workers count by their samples, or as the split
        test of `shard` has found.
        """
        self._check_attached()
        self.driver.set_loss_denominator(float(count))

    def observe(self, loss: Tensor) -> None:
        """Report this worker's mean loss, once per step, for `geartrain status` and strategies that adapt to it."""
        self._check_attached()
        self.driver.observe(loss)

    def track(self, **values: float | Tensor) -> None:
        """Note means over the current batch for `metrics`, as in `job.track(loss=loss)`. This never waits.

        Call it before `backward()`. In an elastic job, later values arrive with the next step.
        """
        self._check_attached()
        weight = 0.0 if self.driver.dispatcher.shield.is_extra else self._progress.batch_weight
        self._tracked.add(values, weight, self.elastic)

    def metrics(self) -> dict[str, float]:
        """Return the mean of each value of `track` over the whole batches since the last call. Call on all workers.

        Machines of an elastic job do not wait for each other here, because the values travel with the gradients. So
        they are as late as those: by a step with look-ahead, except after an epoch, and by a period with local steps.
        """
        self._check_attached()
        return self._tracked.take(self.elastic)

    @cached_property
    def _tracked(self) -> TrackedMetrics:
        from geartrain.attach.tracked_metrics import TrackedMetrics

        return TrackedMetrics(self.driver.workers)

    def mean(self, value: float | Tensor, *, weight: float | None = None) -> float:
        """Return the mean of a metric over all workers of the job. All must call it, between two steps.

        Args:
            weight: The samples over which `value` is a mean, if that differs between the workers, as for the loss.
        """
        self._check_attached()
        number = value.item() if isinstance(value, Tensor) else float(value)
        if weight is None:
            [mean] = self.driver.means([number])
            return mean
        step = self._progress.open_step
        fillers = () if step is None or step.work.num_samples else step.work.microbatches
        if weight <= sum(len(filler.samples) for filler in fillers):  # without a share, it has repeated another's rows
            weight = 0.0
        weighted, mean_weight = self.driver.means([number * weight if weight else 0.0, float(weight)])
        return weighted / mean_weight if mean_weight else math.nan

    # --- state ---

    def state_dict(self) -> dict[str, Any]:
        """Return this worker's state besides its models and optimizers. Call between steps.

        That is the state of the strategy, the position in the data, and the schedulers, scaler and extra state.
        """
        from geartrain.common.stored_formats import JOB_STATE  # most loops never save their state

        self._check_attached()
        self.driver.end_step_if_taken()
        strategy_state = self.step_hooks.state_dict()
        progress = self.driver.state_dict()
        progress["scaler"] = {} if self._scaler is None else self._scaler.state_dict()
        return JOB_STATE.stamp({**strategy_state, PROGRESS_KEY: progress})

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the result of `state_dict`. Load the models and optimizers too, after `attach`."""
        from geartrain.common.stored_formats import JOB_STATE

        self._check_attached()
        self.driver.end_step_if_taken()
        with JOB_STATE.loading(state, "given to job.load_state_dict") as strategy_state:
            progress = strategy_state.pop(PROGRESS_KEY)
            if strategy_state or not self.ctx.node_role.is_elastic:  # a main node that was left alone has saved none
                self.driver.dispatcher.loaded_weights.note_loaded_state()
                self.step_hooks.load_state_dict(strategy_state)
            if progress is not None:  # or a library keeps the position
                self.driver.load_state_dict(progress)
                if self._scaler is not None and progress["scaler"]:
                    self._scaler.load_state_dict(progress["scaler"])

    # --- the end ---

    def finish(self) -> None:
        """End the job, give this worker its final model, and detach the strategy. Later calls do nothing.

        Only the main node ends an elastic job. Another node that calls this earlier leaves, with the model that it has.

        Raises:
            RunError: If this node has lost its elastic job. Its loops have then ended early.
            SystemExit: With code 75, if it has left after SIGTERM.
        """
        if not self._is_attached:
            return
        try:
            self.driver.finish()
        finally:
            self.close()

    def close(self) -> None:
        """Detach the strategy without waiting for other workers. An elastic job continues without this node."""
        self._is_attached = False
        atexit.unregister(self._close_at_exit)
        self._cleanup.close()

    def _close_at_exit(self) -> None:
        has_crashed = hasattr(sys, "last_value")
        if not has_crashed and not self.driver.workers.is_alone:
            warnings.warn(
                "the script has ended without job.finish(), so its model may lack the last updates of other workers; "
                "call job.finish() before you save the final model",
                RuntimeWarning,
                stacklevel=1,
            )
        self.driver.close()

    def __enter__(self) -> Self:
        self._check_attached()
        return self

    def __exit__(
        self, exc_type: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if exc_type is None:
            self.finish()
        else:
            self.close()

    def _check_attached(self) -> None:
        if not self._is_attached:  # the call would hang or do nothing
            raise StrategyError("this job has ended; call this before job.finish(), or call attach(...) again")


def _as_range(name: str, bounds: tuple[int, ...]) -> range:
    try:
        values = range(*bounds)
    except (TypeError, ValueError) as error:
        raise StrategyError(f"{name} takes the arguments of range, got {bounds!r}: {error}") from None
    if values.start < 0 or values.step < 0:
        raise StrategyError(f"{name} counts upward from 0 or more, so it cannot follow {values}")
    return values


def _checked_coupled_loss(coupled_loss: bool | None) -> bool | None:
    if coupled_loss:
        raise StrategyError(
            "your loop runs every backward pass on every worker, so the job cannot keep a batch whole.\n"
            "  let each worker load its own batches in job.steps(count), or pass coupled_loss=False to divide them"
        )
    return coupled_loss
