"""A user's training loop as a node of an elastic job."""

from __future__ import annotations

import copy
import logging
import math
import signal
import threading
import warnings
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import replace
from typing import Any

from torch import Tensor
from torch.optim import Optimizer
from torch.optim.lr_scheduler import ReduceLROnPlateau

from geartrain.attach.batch_source import order_checksum
from geartrain.attach.choice import ChoosesStrategy
from geartrain.attach.clipping import ClippingLog
from geartrain.attach.hook_dispatch import HookDispatcher
from geartrain.attach.learning_rates import LearningRateLog, mean_learning_rate
from geartrain.attach.registry import ATTACHED_LOOPS
from geartrain.attach.step_driver import StepDriver
from geartrain.attach.work_split import BatchShare
from geartrain.common.errors import RunError, StrategyError
from geartrain.common.job_record import JobRecord, JobSpec, Member, Report
from geartrain.core.context import Context
from geartrain.core.elastic import Assignment, ElasticLoop, load_optimizer_options, optimizer_options
from geartrain.core.recipe.description import describe_loop, find_changes, undo_changes
from geartrain.core.strategy import Strategy, unsupported_strategy_error

logger = logging.getLogger(__name__)

_EXIT_AFTER_SIGTERM = 75


class ElasticStepDriver(StepDriver):
    """Gets each step and its share from the job's record.

    Attributes:
        max_grad_norm: The loop's clipping, if a library knows it. Nodes must agree on it.
        best_checkpoint: The score of this node's best checkpoint, and a function that loads it. If any nodes set this,
            the job ends with the model of the highest score.
        save_after_leaving: If a library sets it, `finish` calls it before it raises because the node has left the job.
        job_losses: The mean loss over all nodes, for each round of this node that had a finite one.
        learning_rates: Those of the open round. The nodes compare them.
        has_live_schedules: Whether the schedules come from a loop that has trained, and not straight from a checkpoint.
    """

    def __init__(self, dispatcher: HookDispatcher, ctx: Context, replica_size: int, strategy: Strategy) -> None:
        super().__init__(dispatcher, ctx, replica_size)
        assert ctx.elastic is not None, "the context has joined a job"
        self.node = ctx.elastic
        self.max_grad_norm: float | None = None
        self.best_checkpoint: tuple[float, Callable[[], None]] | None = None
        self.save_after_leaving: Callable[[], None] | None = None
        self.job_losses: list[float] = []
        self.learning_rates = LearningRateLog()
        self.has_live_schedules = False
        self._rate_before_update: float | None = None
        self._has_reported_other_rates = False
        self._clipping = ClippingLog()
        dispatcher.on_clip = self._clipping.add
        ATTACHED_LOOPS.observe_calls()
        dispatcher.on_optimizer_step = self._log_learning_rate
        dispatcher.after_optimizer_step = self._check_learning_rate_unchanged
        self._strategy = strategy
        if not self.node.has_membership:
            raise unsupported_strategy_error(strategy)
        self._loop: _UserLoop | None = None  # once the node has begun
        self._length: int | None = None
        self._recipe_changes: dict[str, str | None] = {}
        self._has_joined = False
        self._has_reported_shortfall = False
        self._held_schedules: tuple[list[Any], list[Any]] | None = None
        self._data_checksum: tuple[int, int] | None = None
        # Since the last commit, without the open step. They are negative if that commit included the open step.
        self._uncommitted_samples = 0
        self._uncommitted_job_samples = 0
        self._loss_sum: Tensor | float = 0.0
        self._loss_denominator = 0.0
        self._cleanup = ExitStack()
        self._leave_on_sigterm()

    def _leave_on_sigterm(self) -> None:
        if threading.current_thread() is not threading.main_thread():
            return
        previous = signal.getsignal(signal.SIGTERM)

        def on_signal(signum: int, frame: Any) -> None:
            self.node.leave()
            if callable(previous):
                previous(signum, frame)

        signal.signal(signal.SIGTERM, on_signal)
        self._cleanup.callback(signal.signal, signal.SIGTERM, previous or signal.SIG_DFL)

    # --- joining ---

    def set_length(self, num_steps: int) -> None:
        super().set_length(num_steps)
        if self._loop is None:
            self._length = num_steps
        elif self._length is not None and num_steps > self._length:
            raise StrategyError(
                f"this elastic job has {self._length} steps, but the loop now asks for {num_steps}.\n"
                "  give its whole length to one call of job.epochs or job.steps"
            )

    def _prepare_shares(self) -> None:
        return  # the job's record has them

    def _start(self) -> None:
        super()._start()
        self._check_schedulers_are_attached("a node that joins skips the earlier steps")

    def _begin(self) -> _UserLoop:
        strategy = self._strategy
        step_hooks = self.dispatcher.step_hooks
        if isinstance(step_hooks, ChoosesStrategy):
            step_hooks.prepare_to_join()
            assert step_hooks.chosen is not None, "an elastic job starts with an exchange"
            strategy = step_hooks.chosen
        recipe = describe_loop(
            self._model,
            self.dispatcher.optimizers,
            [_unwrap_scheduler(scheduler) for scheduler in self.schedulers],
            steps=self._length,
            dataset=self.plan.dataset,
            max_grad_norm=self.max_grad_norm,
        )
        recipe["extra state"] = ", ".join(type(item).__name__ for item in self.extra_state) or "none"
        recipe["local data"] = str(self.plan.local_samples is not None)
        if self.plan.loss_reduction == "sum":
            recipe["loss_reduction"] = "sum"
        spec = JobSpec(
            name=type(self._model).__name__,
            strategy=str(strategy),
            chooser=None if strategy is self._strategy else str(self._strategy),
            recipe=undo_changes(recipe, self._recipe_changes),
            batch=self.plan.batch,
            steps=self._length,
            steps_per_epoch=self.plan.steps_per_epoch,
            microbatch=self.plan.unit if self.plan.unit > 1 else None,
            loader_batch=self.plan.loader_batch,
        )
        loop = _UserLoop(self, spec)
        loop.step = self.step
        if self.position.order:
            loop.order_checksum = order_checksum(self.position.order)
        self.node.begin(loop)
        self._share_plateau_metrics()
        return loop

    def _share_plateau_metrics(self) -> None:
        """Nodes may measure different values, which must not give them different learning rates."""
        schedulers = [_unwrap_scheduler(scheduler) for scheduler in self.schedulers]
        if not any(isinstance(scheduler, ReduceLROnPlateau) for scheduler in schedulers):
            return
        original = ReduceLROnPlateau.step

        def step(scheduler: ReduceLROnPlateau, metrics: Any, *args: Any, **options: Any) -> None:
            if scheduler in schedulers:
                metrics = self.mean(float(metrics))
            original(scheduler, metrics, *args, **options)

        # On the class, because a scheduler's `state_dict` has all attributes of the instance.
        ReduceLROnPlateau.step = step  # type: ignore[method-assign, assignment]
        self._cleanup.callback(setattr, ReduceLROnPlateau, "step", original)

    # --- steps ---

    @property
    def _follows_speed(self) -> bool:
        return True

    @property
    def _max_node_share(self) -> int | None:
        return None if self.plan.max_share is None else self.plan.max_share * self.ctx.num_workers

    def begin_step(self) -> BatchShare | None:
        self._restore_schedules()
        return super().begin_step()

    def _next_share(self) -> BatchShare | None:
        if self._loop is None:
            self._loop = self._begin()
        assignment = self.node.begin_step()
        self.step = self._loop.step
        if assignment is None:
            return None

        assert self.node.record is not None, "this node is a member"
        members = self.node.record.members
        if not self._has_joined and members[0].id != self.node.id:
            self._reseed(self.node.seed)
        self._has_joined = True
        if self.plan.batch is None:
            return self._whole_batch()
        self.total_local_samples = sum(member.local_samples or 0 for member in members)
        self._report_shortfall(members, self.plan.batch)
        return replace(self._whole_batch(), start=assignment.start, stop=assignment.stop)

    def _report_shortfall(self, members: Sequence[Member], batch: int) -> None:
        capacity = sum(batch if member.max_share is None else member.max_share for member in members)
        if capacity < batch and not self._has_reported_shortfall and self.ctx.rank == 0:
            warnings.warn(
                f"the job's nodes can take only {capacity} of the {batch} samples of a step, so the rest is dropped "
                f"from step {self.step + 1} on; add a node, or raise max_share",
                RuntimeWarning,
                stacklevel=1,
            )
        self._has_reported_shortfall = capacity < batch

    def _weight_of_items(self, count: float) -> float:
        return count / (self.plan.batch or 1)  # the exchange divides by the sum of the weights

    def check_same_data(self, checksum: int) -> None:
        super().check_same_data(checksum)
        self._data_checksum = (self.step, checksum)

    def observe(self, loss: Tensor) -> None:
        super().observe(loss)
        weight = self.dispatcher.assigned_weight
        if weight is None:
            weight = 1.0
        if weight == 0:  # the loss of a batch without tokens may be NaN
            return
        self._loss_sum = self._loss_sum + weight * loss.detach().float()
        self._loss_denominator += weight

    def job_metrics(self) -> dict[str, float]:
        """Return the job's latest `loss`, `samples_per_second` and `num_nodes`, as far as they are known."""
        record = self.node.record
        if record is None:
            return {}
        metrics = {"loss": record.loss, "samples_per_second": record.throughput, "num_nodes": len(record.members)}
        return {name: value for name, value in metrics.items() if value is not None}

    def _log_learning_rate(self, optimizer: Optimizer) -> None:
        # The recipe covers schedulers, and the comparison of the weights covers synchronous training.
        if self._loop is None or self._share is None or self.schedulers or self.dispatcher.step_hooks.sums_gradients:
            return
        if self.dispatcher.has_overflow:
            self.learning_rates.note_skipped_step()
        self._rate_before_update = mean_learning_rate(optimizer)
        self.learning_rates.add(self._loop.step, self.dispatcher.optimizers.index(optimizer), self._rate_before_update)

    def _check_learning_rate_unchanged(self, optimizer: Optimizer) -> None:
        if self._rate_before_update is not None and mean_learning_rate(optimizer) != self._rate_before_update:
            self.learning_rates.max_lag = None
        self._rate_before_update = None

    def _skip_step(self) -> None:
        self.learning_rates.note_skipped_step()
        super()._skip_step()

    def _end_step(self) -> None:
        super()._end_step()
        self._clipping.end_step(has_stepped=self.dispatcher.has_stepped)
        self.has_live_schedules = True
        self._uncommitted_samples += self._num_samples
        self._uncommitted_job_samples += self._num_job_samples
        self._num_samples = 0
        self._num_job_samples = 0
        if self._loop is not None:
            self.node.end_step()

    def mean(self, value: float) -> float:
        own = super().mean(value)
        self.end_step_if_taken()
        # After a jump, the loop ends an epoch that the other nodes have left long ago.
        if not self._has_joined or self.has_ended or self._held_schedules is not None:
            return own
        means = self.node.all_gather([own, self.ctx.num_workers])
        if means is None:
            return own
        return float(sum(mean * workers for mean, workers in means) / sum(workers for _, workers in means))

    def enter_running_epoch(self) -> None:
        if self.has_live_schedules:  # they already have the effect of that code, such as `lr *= 0.1`
            self.hold_schedules()

    def hold_schedules(self) -> None:
        """The loop now runs its code between two epochs, whose effect on the schedules must be undone."""
        states = [scheduler.state_dict() for scheduler in self.schedulers]
        options = [optimizer_options(optimizer) for optimizer in self.dispatcher.optimizers]
        self._held_schedules = copy.deepcopy((states, options))

    def _restore_schedules(self, *, keep_holding: bool = False) -> None:
        if self._held_schedules is None:
            return
        states, options = copy.deepcopy(self._held_schedules)
        for scheduler, state in zip(self.schedulers, states, strict=True):
            scheduler.load_state_dict(state)
        for optimizer, groups in zip(self.dispatcher.optimizers, options, strict=True):
            load_optimizer_options(optimizer, groups)
        if not keep_holding:
            self._held_schedules = None

    # --- rounds ---

    @property
    def _node_speed(self) -> float | None:
        speed = self._meter.speed
        return None if speed is None else speed * self.ctx.num_workers

    def introduce(self, member: Member) -> Member:
        """Implement `ElasticLoop.introduce`."""
        return member.replace(
            speed=self._node_speed,
            min_share=min(self._min_samples, self.plan.batch or 1),
            max_share=self._max_node_share,
            local_samples=self.plan.local_samples,
        )

    def speed_after_standby(self, steps: int) -> float | None:
        """Implement `ElasticLoop.speed_after_standby`."""
        self._meter.skip(steps)
        return self._node_speed

    def report(self) -> Report:
        """Implement `ElasticLoop.report`."""
        samples = max(0, self._uncommitted_samples + self._num_samples)
        return Report(
            samples=samples,
            job_samples=max(0, self._uncommitted_job_samples + self._num_job_samples),
            compute_seconds=samples / (self._meter.speed or float("inf")),
            speed=self._node_speed,
            loss_sum=float(self._loss_sum),
            loss_denominator=self._loss_denominator,
            max_share=self._max_node_share,
            has_overflow=self.dispatcher.has_overflow,
            data_checksum=self._data_checksum,
            learning_rates=self.learning_rates.report(),
            clipping=None if self.dispatcher.step_hooks.sums_gradients else self._clipping.report(),
        )

    def on_commit(self, record: JobRecord) -> None:
        """Implement `ElasticLoop.on_commit`."""
        self._clear_report()
        if self.dispatcher.is_syncing and any(report.has_overflow for report in record.reports.values()):
            self.dispatcher.has_overflow = True
        has_new_loss = any(report.loss_denominator > 0 for report in record.reports.values())
        if has_new_loss and record.loss is not None and math.isfinite(record.loss):
            self.job_losses.append(record.loss)
        self._report_other_learning_rates(record)

    def _report_other_learning_rates(self, record: JobRecord) -> None:
        """Examine a difference for which this node was not evicted at once; see `LearningRates.may_differ`."""
        senior = next((member for member in record.members if member.id in record.reports), None)
        if senior is None or senior.id == self.node.id or self.ctx.rank > 0:
            return
        self.learning_rates.compare_with(record.reports[senior.id].learning_rates, senior.name)
        if self._has_reported_other_rates:
            return
        own = record.reports[self.node.id].learning_rates
        if difference := own.difference_from(record.reports[senior.id].learning_rates, senior.name):
            self._has_reported_other_rates = True
            logger.warning("This node may have another schedule: %s; compute it from job.step", difference)

    def _clear_report(self) -> None:
        self.learning_rates.clear()
        self._uncommitted_samples = -self._num_samples
        self._uncommitted_job_samples = -self._num_job_samples
        self._loss_sum = 0.0
        self._loss_denominator = 0.0

    # --- state ---

    def shared_state_dict(self) -> dict[str, Any]:
        return {**super().shared_state_dict(), "schedule_lag": self.learning_rates.max_lag}

    def load_shared_state_dict(self, state: dict[str, Any]) -> None:
        super().load_shared_state_dict(state)
        self._clear_report()
        self._data_checksum = None
        self.learning_rates.restart(state.get("schedule_lag", 0))  # a fixed cluster saves none
        self.dispatcher.loaded_weights.has_loaded_state = True

    def state_dict(self) -> dict[str, Any]:
        self._restore_schedules(keep_holding=True)
        node_state = {} if self._loop is None else self.node.state_dict()
        changes = self._recipe_changes
        if self._loop is not None:
            changes = find_changes(self._loop.spec.recipe, self._model, self.dispatcher.optimizers)
        return {**super().state_dict(), "recipe_changes": changes, "node": node_state}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        if self._loop is not None:
            raise StrategyError("one node cannot move an elastic job to a checkpoint; load it before the first step")
        super().load_state_dict(state)
        self._recipe_changes = state.get("recipe_changes", {})
        self.node.load_state_dict(state.get("node", {}))

    # --- the end ---

    def finish(self) -> None:
        self.end_step_if_taken()
        self._restore_schedules()
        if self._loop is None:
            self._loop = self._begin()
        self._share = None
        self.node.finish(self._finish_strategy)
        self.step = self._loop.step
        if self.node.final_step is not None:
            return
        if self.save_after_leaving is not None:
            self.save_after_leaving()
        if self.node.failure is not None:
            raise RunError(f"this node has left the job after step {self.step}: {self.node.failure}", step=self.step)
        logger.warning("This node has left the job after step %d, because it received SIGTERM", self.step)
        raise SystemExit(_EXIT_AFTER_SIGTERM)

    def _finish_strategy(self) -> None:
        assert self._loop is not None, "the node has begun"
        self.dispatcher.finish()
        if self.best_checkpoint is not None and self.node.is_main:
            _, load = self.best_checkpoint
            load()
            self._loop.has_final_model = True

    def close(self) -> None:
        super().close()
        self.node.close()
        self._cleanup.close()


def _unwrap_scheduler(scheduler: Any) -> Any:
    return getattr(scheduler, "scheduler", scheduler)  # Accelerate wraps it


class _UserLoop(ElasticLoop):
    """What the node sees of an `ElasticStepDriver`."""

    def __init__(self, driver: ElasticStepDriver, spec: JobSpec) -> None:
        super().__init__(driver.dispatcher.strategy_loop.model, driver.dispatcher.optimizers, spec)
        self._driver = driver

    def introduce(self, member: Member) -> Member:
        return self._driver.introduce(member)

    def tensors(self) -> dict[str, Tensor]:
        return super().tensors() | self._driver.extra_tensors()

    def round_weight(self, assignment: Assignment) -> float:
        if self.spec.batch is None:
            return assignment.fraction
        return 1.0  # the workers' weights are already relative to the whole job

    def report(self) -> Report:
        return self._driver.report()

    def on_commit(self, record: JobRecord) -> None:
        self._driver.on_commit(record)

    def speed_after_standby(self, steps: int) -> float | None:
        return self._driver.speed_after_standby(steps)

    def skip_update(self) -> None:
        dispatcher = self._driver.dispatcher
        if dispatcher.is_syncing:
            dispatcher.has_overflow = True

    def state_dict(self) -> dict[str, Any]:
        return {
            **super().state_dict(),
            "loop": self._driver.shared_state_dict(),
            "has_live_schedules": self._driver.has_live_schedules,
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._driver.load_shared_state_dict(state["loop"])
        self._driver.has_live_schedules = state["has_live_schedules"]
        super().load_state_dict(state)
