"""A user's training loop as a node of an elastic job."""

from __future__ import annotations

import atexit
import base64
import logging
import math
import os
import re
import signal
import sys
import threading
import warnings
import zlib
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import replace
from statistics import fmean
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from geartrain.attach.choice import ChoosesStrategy
from geartrain.attach.clipping import ClippingLog
from geartrain.attach.data.batch_source import order_checksum
from geartrain.attach.data.work_split import BatchShare, Microbatch
from geartrain.attach.hook_dispatch import HookDispatcher
from geartrain.attach.learning_rates import LearningRateLog, mean_learning_rate
from geartrain.attach.pool_script import count_training, end_helper_script, is_started_by_join
from geartrain.attach.registry import ATTACHED_LOOPS
from geartrain.attach.schedules import unwrap_scheduler
from geartrain.attach.step_driver import StepDriver
from geartrain.common.errors import RunError, StrategyError, describe_error
from geartrain.common.job_record import JobRecord, JobSpec, Member, Report
from geartrain.common.typed_json import dump_tagged_json, load_tagged_json
from geartrain.core.context import Context
from geartrain.core.elastic import Loop, LoopSetup, NodeCapacity, Work, load_optimizer_options, optimizer_options
from geartrain.core.model.local_shards import local_tensor
from geartrain.core.recipe.description import describe_loop, find_changes, undo_changes
from geartrain.core.strategy import Strategy, unsupported_strategy_error
from geartrain.elastic.local_data import identify_local_data

logger = logging.getLogger(__name__)

_EXIT_AFTER_SIGTERM = 75

EVALUATION_KEY = "evaluation"
"""The entry of `settings` with the steps between two evaluations, and whether they are counted in each epoch anew."""

_STOP = "stop"

_LEARNING_RATE_ENTRY = re.compile(r"(optimizer|scheduler).*'s (\w+[ _])?lrs?\b")
"""The entries of a recipe that nodes need not agree on, because they take them from the main node."""


class ElasticStepDriver(StepDriver, Loop):
    """Gets each step and its share from its `ElasticNode`.

    Attributes:
        max_grad_norm: The loop's clipping, if a library knows it. Nodes must agree on it.
        save_after_leaving: If a library sets it, the main node calls it when `finish` is about to raise.
        before_final_model: If a library sets it, the main node calls it to load the model that all nodes end with.
        job_losses: The mean loss over all nodes, for each round of this node that had a finite one.
        learning_rates: Those of the open round. The nodes compare them.
    """

    def __init__(self, dispatcher: HookDispatcher, ctx: Context, replica_size: int, strategy: Strategy) -> None:
        super().__init__(dispatcher, ctx, replica_size, strategy)
        assert ctx.elastic is not None, "the context has joined a job"
        self.node = ctx.elastic
        if not self.node.has_membership:
            raise unsupported_strategy_error(strategy)
        self.max_grad_norm: float | None = None
        self.save_after_leaving: Callable[[], None] | None = None
        self.before_final_model: Callable[[], None] | None = None
        self._job_sums: dict[str, float] = {}
        self.job_losses: list[float] = []
        self.learning_rates = LearningRateLog()
        self._rate_before_update: float | None = None
        self._has_reported_other_rates = False
        self._clipping = ClippingLog()
        dispatcher.on_clip = self._clipping.add
        ATTACHED_LOOPS.observe_calls()
        dispatcher.on_optimizer_step = self._log_learning_rate
        dispatcher.after_optimizer_step = self._check_learning_rate_unchanged
        self._setup: LoopSetup | None = None  # once the node has begun
        self._saved_node_state: dict[str, Any] = {}
        self._recipe_changes: dict[str, str | None] = {}
        self._has_joined = False
        self._has_reported_shortfall = False
        self._has_reported_skip = False
        self._is_batch_skipped = False  # by the main node, in the open step
        self._has_pending_interrupt = False
        self._has_sigterm = False
        self._was_interrupted = False
        self._data_checksum: tuple[int, int] | None = None
        self._reported_options: list[list[dict[str, Any]]] = []
        self._cleanup = ExitStack()
        self._handle_signals()

    # --- signals ---

    def _handle_signals(self) -> None:
        if threading.current_thread() is not threading.main_thread():
            return
        previous = signal.getsignal(signal.SIGTERM)
        process = os.getpid()

        def on_sigterm(signum: int, frame: Any) -> None:
            self._has_sigterm = True
            self.node.leave()
            if callable(previous):
                previous(signum, frame)

        def on_ctrl_c(signum: int, frame: Any) -> None:
            self._was_interrupted = True
            # A loader's processes inherit this handler.
            if self._has_pending_interrupt or not self.dispatcher.is_in_step or os.getpid() != process:
                self._has_pending_interrupt = False
                raise KeyboardInterrupt
            self._has_pending_interrupt = True
            logger.warning("Stopping after this step. Press Ctrl-C again to stop now.")

        signal.signal(signal.SIGTERM, on_sigterm)
        self._cleanup.callback(signal.signal, signal.SIGTERM, previous or signal.SIG_DFL)
        # The main node's state must be whole. Another node only leaves.
        if self.node.is_main and signal.getsignal(signal.SIGINT) is signal.default_int_handler:
            signal.signal(signal.SIGINT, on_ctrl_c)
            self._cleanup.callback(signal.signal, signal.SIGINT, signal.default_int_handler)

    # --- joining ---

    def set_length(self, num_steps: int) -> None:
        if self._setup is None:
            super().set_length(num_steps)
        elif self._length is not None and num_steps > self._length and self.node.is_main:
            raise StrategyError(
                f"this elastic job has {self._length} steps, but the loop now asks for {num_steps}.\n"
                "  give its whole length to one call of job.epochs or job.steps"
            )

    def follow_setting(self, name: str, own: Any) -> Any:
        if self.node.is_main or self._setup is None or self.node.record is None:
            return own
        return self.node.record.spec.settings.get(name, own)

    def _prepare_shares(self) -> None:
        return  # the job's record has them

    def _start(self) -> None:
        super()._start()
        self._check_schedulers_are_attached("a node that joins skips the earlier steps")

    def _begin(self) -> LoopSetup:
        strategy = self.strategy
        step_hooks = self.dispatcher.step_hooks
        if isinstance(step_hooks, ChoosesStrategy):
            assert step_hooks.chosen is not None, "an elastic job starts with an exchange"
            strategy = step_hooks.chosen
        plan = self.plan
        capacity = NodeCapacity(
            min_share=min(self._min_samples, plan.batch or 1),
            max_share=None if plan.max_share is None else plan.max_share * self.ctx.num_workers,
            needs_share=self.node.is_main,  # only the loop's body applies an update
            prefetch_steps=plan.prefetch_steps,
            local_samples=plan.local_samples,
            data_id=None if plan.local_samples is None else identify_local_data(plan.dataset),
        )
        setup = LoopSetup(
            model=self._model,
            optimizers=self.dispatcher.optimizers,
            spec=self._describe_job(strategy),
            capacity=capacity,
            steps_per_round=strategy.steps_per_period,
            is_exchange_exact=strategy.effect == "exact",
            step=self.step,
            local_position=None if plan.local_samples is None else self.position.local_samples_read,
            saved=self._saved_node_state,
        )
        self.node.begin(self, setup)
        # Handlers run in reverse order, and the node must say that it leaves before its connection closes.
        atexit.register(self.close)
        self._cleanup.callback(atexit.unregister, self.close)
        return setup

    def _describe_job(self, strategy: Strategy) -> JobSpec:
        plan = self.plan
        recipe = describe_loop(
            self._model,
            self.dispatcher.optimizers,
            [unwrap_scheduler(scheduler) for scheduler in self.schedulers],
            steps=self._length,
            dataset=plan.dataset if plan.local_samples is None else None,
            max_grad_norm=self.max_grad_norm,
        )
        recipe = undo_changes(recipe, self._recipe_changes)
        recipe = {name: value for name, value in recipe.items() if not _LEARNING_RATE_ENTRY.match(name)}
        recipe["extra state"] = ", ".join(type(item).__name__ for item in self.extra_state) or "none"
        recipe["local data"] = str(plan.local_samples is not None)
        if plan.loss_reduction == "sum":
            recipe["loss_reduction"] = "sum"
        has_even_batches = not plan.coupled_loss and (plan.batch or 0) % (2 * plan.unit) == 0
        return JobSpec(
            name=type(self._model).__name__,
            strategy=str(strategy),
            chooser=None if strategy is self.strategy else str(self.strategy),
            recipe=recipe,
            settings=self.settings,
            batch=plan.batch,
            steps=self._length,
            steps_per_epoch=plan.steps_per_epoch,
            microbatch=plan.unit if plan.unit > 1 and not has_even_batches else None,
            share_unit=2 * plan.unit,
            loader_batch=plan.loader_batch,
        )

    # --- steps ---

    @property
    def _follows_speed(self) -> bool:
        return True

    def _follow_first_worker(self) -> None:
        self._follow_main_script(is_stopping=False)

    def _follow_main_script(self, *, is_stopping: bool) -> None:
        """After an epoch or an evaluation, learn whether the main node's script goes on, and in which order.

        A node that went ahead would be in the middle of a round at an early stop, and its local steps would be lost.
        """
        if (
            self._setup is None
            or self.node.record is None
            or not (self._is_between_epochs or self._is_after_evaluation)
        ):
            return
        if self.step >= (self.node.record.spec.steps or math.inf):
            return
        decision: Any = None
        if self.node.is_main and is_stopping:
            decision = _STOP
        elif self.node.is_main and self._is_between_epochs:
            order = self._generator_states()
            if order_checksum(order) != order_checksum(self.position.order):
                decision = [_encode_generator(state) for state in order]
        self.dispatcher.apply_last_mean()  # as the main node has for its evaluation
        decisions = self.node.all_gather(decision)
        if decisions is not None:
            decision = decisions[0]
        if decision == _STOP:
            self.has_ended = True
            return
        self._ordered_step = self.step
        if decision is not None:
            self.position.order = [_decode_generator(text) for text in decision]

    @property
    def _is_after_evaluation(self) -> bool:
        evaluation = self.follow_setting(EVALUATION_KEY, self.settings.get(EVALUATION_KEY))
        if evaluation is None or self.step == self._ordered_step:
            return False
        interval, is_per_epoch = evaluation
        steps = self.position.index if is_per_epoch else self.step
        return bool(steps % interval == 0)

    def _next_share(self) -> BatchShare | None:
        if self.has_ended:
            return None
        if self._setup is None:
            self._setup = self._begin()
        assignment = self.node.begin_step()
        self.step = self.node.step
        if assignment is None:
            return None

        if not self._has_joined and not self.node.is_main:
            self._reseed(self.node.seed)
        self._has_joined = True
        if assignment.local_position is not None:
            self.position.local_samples_read = assignment.local_position
        if self.plan.batch is None:
            return self._whole_batch()
        assert self.node.record is not None, "this node is a member"
        members = self.node.record.members
        self.total_local_samples = sum(member.local_samples or 0 for member in members)
        self._report_shortfall(members, self.plan.batch)
        keeps_pairs = all(member.stop % (2 * self.plan.unit) == 0 for member in members)
        return replace(self._whole_batch(), start=assignment.start, stop=assignment.stop, keeps_pairs=keeps_pairs)

    def planned_share(self, steps_ahead: int) -> BatchShare:
        share = super().planned_share(steps_ahead)
        if steps_ahead == 0 or self.node.record is None:
            return share
        planned = self.node.record.share(self.node.id, self._completed_steps + steps_ahead)
        return replace(share, start=planned.start, stop=planned.stop)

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

    def assign(self, microbatches: Sequence[Microbatch], num_job_samples: int) -> list[float]:
        # A step stays open after a `break`, and then gets the next epoch's samples instead.
        self.node.count(Work(samples=-self._num_samples, job_samples=-self._num_job_samples))
        factors = super().assign(microbatches, num_job_samples)
        local_position = None if self.plan.local_samples is None else self.position.local_samples_read
        self.node.count(
            Work(samples=self._num_samples, job_samples=self._num_job_samples, local_position=local_position)
        )
        return factors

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
        if self._setup is not None:
            self.node.count(Work(loss=loss.detach().clone(), loss_count=weight))

    def add_sums(self, values: Mapping[str, Tensor | float]) -> None:
        """Count values of this worker, which the next commit adds up over all workers."""
        self.node.count(Work(sums=values))

    def take_job_sums(self) -> dict[str, float]:
        """Return the totals of `add_sums` over all workers, as far as they were committed since the last call."""
        sums = self._job_sums
        self._job_sums = {}
        return sums

    def _log_learning_rate(self, optimizer: Optimizer) -> None:
        # The recipe covers schedulers, and the comparison of the weights covers synchronous training.
        if self._setup is None or self._share is None or self.schedulers or self.dispatcher.step_hooks.has_one_model:
            return
        if self.dispatcher.has_overflow:
            self.learning_rates.note_skipped_step()
        self._rate_before_update = mean_learning_rate(optimizer)
        self.learning_rates.add(self.node.step, self.dispatcher.optimizers.index(optimizer), self._rate_before_update)

    def _check_learning_rate_unchanged(self, optimizer: Optimizer) -> None:
        if self._rate_before_update is not None and mean_learning_rate(optimizer) != self._rate_before_update:
            self.learning_rates.max_lag = None
        self._rate_before_update = None

    def _skip_step(self) -> None:
        self.learning_rates.note_skipped_step()
        super()._skip_step()

    def _skip_batch(self) -> None:
        """The other nodes wait for this one's part of the step, so it sends an empty one."""
        self.learning_rates.note_skipped_step()
        is_skipped = self.dispatcher.step_hooks.has_one_model and not self.dispatcher.has_synced
        self.node.count(Work(samples=-self._num_samples, is_skipped=is_skipped))
        self._num_samples = 0
        if self.dispatcher.step_hooks.has_one_model and self.dispatcher.has_synced:  # too late to tell this round
            self.has_omitted_update = True
        if is_skipped and not self.node.is_main and not self._has_reported_skip:
            self._has_reported_skip = True
            logger.warning(
                "The loop has skipped its batch in step %d. Unless the main node does so too, "
                "this node's share is dropped, and it downloads the job's state again",
                self.step + 1,
            )
        self.dispatcher.skip_batch()

    def _measure_step(self) -> None:
        if self.dispatcher.has_stepped:
            self.node.count(
                Work(seconds=self.dispatcher.stopwatch, node_samples=self._num_samples * self.ctx.num_workers)
            )

    def _end_step(self) -> None:
        super()._end_step()
        if self._is_batch_skipped:  # this loop may have stepped its schedulers, unlike the main node's
            self._is_batch_skipped = False
            self._restore_schedules()
        self._clipping.end_step(has_stepped=self.dispatcher.has_stepped)
        self.has_live_schedules = True
        self.node.end_step()
        if self.node.has_left:  # the script may run for long before its `finish`
            self.observer.save_before_exit()
        if self._has_pending_interrupt:
            self._has_pending_interrupt = False
            raise KeyboardInterrupt

    def means(self, values: Sequence[float]) -> list[float]:
        own = super().means(values)
        self.end_step_if_taken()
        # After a jump, the loop ends an epoch that the other nodes have left long ago.
        if not self._has_joined or self.has_ended or self._held_schedules is not None:
            return own
        nodes = self.node.all_gather([own, self.ctx.num_workers])
        if nodes is None:
            return own
        weights = [workers for _, workers in nodes]
        return [fmean([means[index] for means, _ in nodes], weights) for index in range(len(own))]

    # --- rounds; see `Loop` ---

    def tensors(self) -> dict[str, Tensor]:
        state = self._model.state_dict()
        tensors = {name: local_tensor(value) for name, value in state.items() if isinstance(value, Tensor)}
        return tensors | self.extra_tensors()

    def complete_report(self, report: Report) -> Report:
        if self.node.is_main or self.dispatcher.look_ahead is not None:
            self._reported_options = [optimizer_options(optimizer) for optimizer in self.dispatcher.optimizers]
        options = None
        if self.node.is_main:
            options = (self.node.step, dump_tagged_json(self._reported_options, _encode_tensor).decode())
        return report.replace(
            has_overflow=self.dispatcher.has_overflow,
            data_checksum=self._data_checksum,
            learning_rates=self.learning_rates.report(),
            clipping=None if self.dispatcher.step_hooks.has_one_model else self._clipping.report(),
            optimizer_options=options,
        )

    def on_commit(self, record: JobRecord) -> None:
        self.learning_rates.clear()
        own = record.reports[self.node.id]
        if own.replica is not None and own.has_omitted_update:
            self.has_omitted_update = False
        has_new_loss = any(report.loss_denominator > 0 for report in record.reports.values())
        if has_new_loss and record.loss is not None and math.isfinite(record.loss):
            self.job_losses.append(record.loss)
        for report in record.reports.values():
            for name, value in report.sums.items():
                self._job_sums[name] = self._job_sums.get(name, 0.0) + value
        self._report_other_learning_rates(record)
        self._follow_main_node(record.main_report)

    def _follow_main_node(self, main: Report) -> None:
        """Take over its learning rates, which may depend on what only it knows, such as its evaluations."""
        if main.optimizer_options is None or (self.node.is_main and self.ctx.rank == 0):
            return
        step, text = main.optimizer_options
        groups = load_tagged_json(text.encode(), {"$tensor": torch.tensor})
        if self.dispatcher.look_ahead is not None:
            self.dispatcher.look_ahead.follow_learning_rates(self._reported_options, groups)
        elif step == self.node.step:  # with a delay, it may have completed the round in an earlier step
            for optimizer, options in zip(self.dispatcher.optimizers, groups, strict=True):
                load_optimizer_options(optimizer, options)
        if main.has_skipped and self.dispatcher.is_syncing:
            self._is_batch_skipped = True
            self.hold_schedules()

    def _report_other_learning_rates(self, record: JobRecord) -> None:
        """Examine a difference for which this node was not evicted at once; see `LearningRates.may_differ`."""
        if self.node.is_main or self.ctx.rank > 0:
            return
        main_rates = record.main_report.learning_rates
        main_name = record.members[0].name
        self.learning_rates.compare_with(main_rates, main_name)
        if self._has_reported_other_rates:
            return
        if difference := record.reports[self.node.id].learning_rates.difference_from(main_rates, main_name):
            self._has_reported_other_rates = True
            logger.warning("This node may have another schedule: %s; compute it from job.step", difference)

    def skip_update(self) -> None:
        if self.dispatcher.is_syncing:
            self.dispatcher.has_overflow = True

    # --- state ---

    def shared_state_dict(self) -> dict[str, Any]:
        own = {"schedule_lag": self.learning_rates.max_lag, "has_live_schedules": self.has_live_schedules}
        return {**super().shared_state_dict(), **own}

    def load_shared_state_dict(self, state: dict[str, Any]) -> None:
        super().load_shared_state_dict(state)
        self.has_live_schedules = state.get("has_live_schedules", False)
        self._data_checksum = None
        self.learning_rates.clear()
        self.learning_rates.restart(state.get("schedule_lag", 0))  # a fixed cluster saves none
        self.dispatcher.loaded_weights.has_loaded_state = True

    def state_dict(self) -> dict[str, Any]:
        node_state = {} if self._setup is None else self.node.state_dict()
        changes = self._recipe_changes
        if self._setup is not None:
            changes = find_changes(self._setup.spec.recipe, self._model, self.dispatcher.optimizers)
        return {**super().state_dict(), "recipe_changes": changes, "node": node_state}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        if self._setup is not None:
            raise StrategyError("an elastic job cannot move to a checkpoint; load it before the first step")
        super().load_state_dict(state)
        self.has_live_schedules = False
        self._recipe_changes = state.get("recipe_changes", {})
        self._saved_node_state = state.get("node", {})

    # --- the end ---

    @property
    def _is_complete(self) -> bool:
        """A script that leaves its loop by itself has stopped early, and needs no checkpoint to continue."""
        is_interrupted = self._was_interrupted or self._has_sigterm or self.node.has_left or sys.exception()
        return super()._is_complete or not is_interrupted

    def _finish(self) -> None:
        if not self.node.is_main and self.dispatcher.is_in_step:  # it was interrupted in the middle of an exchange
            return
        if self._share is None and not self.has_ended:
            self._follow_main_script(is_stopping=True)
        if self._setup is None:
            self._setup = self._begin()
        self._share = None
        self.node.finish(self._finish_strategy, averages_buffers=self.before_final_model is None)
        self.step = self.node.step
        if self.node.final_step is not None:
            return
        if self.node.is_main and self.save_after_leaving is not None:
            self.save_after_leaving()
        if self.node.failure is not None:
            raise RunError(f"this node has left the job after step {self.step}: {self.node.failure}", step=self.step)
        if self._has_sigterm or self.node.is_main:
            event = "The job has stopped" if self.node.is_main else "This node has left the job"
            logger.warning("%s after step %d, because it received SIGTERM", event, self.step)
            raise SystemExit(_EXIT_AFTER_SIGTERM)
        logger.warning("This node has left the job after step %d, so its model is not the final one", self.step)

    def _finish_strategy(self) -> None:
        self.dispatcher.finish()
        if self.node.is_main and self.before_final_model is not None:
            self.before_final_model()

    def close(self) -> None:
        error = sys.exception() or getattr(sys, "last_value", None)
        try:
            if self.node.is_main and self.ctx.num_workers > 1 and self.dispatcher.look_ahead is not None:
                self.dispatcher.look_ahead.hooks.stop_alone()
            super().close()
        finally:
            self.node.close(None if error is None else describe_error(error))
            self._cleanup.close()
        if self._setup is None:  # a library may attach again before its first step
            return
        is_finished = self.node.final_step is not None
        if is_started_by_join() and not hasattr(sys, "last_value"):  # otherwise the script is already over
            end_helper_script(error, is_finished=is_finished, is_first_process=self.ctx.rank == 0)
        if is_finished and self.ctx.elastic is not None and count_training(is_first_process=self.ctx.rank == 0):
            self.ctx.elastic = None


def _encode_generator(state: Tensor) -> str:
    return base64.b64encode(zlib.compress(state.numpy().tobytes())).decode()


def _decode_generator(text: str) -> Tensor:
    return torch.frombuffer(bytearray(zlib.decompress(base64.b64decode(text))), dtype=torch.uint8)


def _encode_tensor(value: Tensor) -> dict[str, Any]:
    return {"$tensor": value.tolist()}
