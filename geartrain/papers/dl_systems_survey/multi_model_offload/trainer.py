"""The loop in which a rank runs work items of any model on its device, and updates its own models on the host.

Ranks report finished work items to a log that all read in the same order, so their schedulers agree without a master.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from geartrain.common.compute_accounting import HOST_SYNC, add_simulated_op_time, untimed
from geartrain.common.errors import StrategyError
from geartrain.core.context import Context
from geartrain.core.control_plane import REQUEST_LOG_NAME, CoordinationMessage
from geartrain.core.gradients.backward import step_optimizer_on_host
from geartrain.core.optim.optimizer_step import OptimizerStep
from geartrain.core.stateful import Stateful
from geartrain.core.sync.requests import LeftLoop
from geartrain.core.task.batch import Batches
from geartrain.core.task.deferred_init import reject_gradient_hooks
from geartrain.core.task.definition import Task
from geartrain.core.task.rng import get_global_rng_state, peek_random_numbers, set_global_rng_state
from geartrain.core.trace.trace_limit import MAX_TRACE_ENTRIES
from geartrain.core.worker import StepResult, Worker
from geartrain.papers.dl_systems_survey.multi_model_offload.offloaded_model import OffloadedModel, StepInProgress
from geartrain.papers.dl_systems_survey.multi_model_offload.scheduler import LongestRemainingTimeScheduler, WorkItem
from geartrain.papers.dl_systems_survey.multi_model_trainer import (
    ModelResult,
    SingleRankContext,
    WorkRecord,
    single_rank_context,
)
from geartrain.strategies.model_parallel.execution.cpu_offload_stream import CpuOffloadStream
from geartrain.trainer.loop.trainer import Trainer

_LOG_NAME = "work items"


@dataclass(frozen=True)
class _GradientsStored(CoordinationMessage):
    """The gradients of one of a model's layer groups are in host memory."""

    model: int


@dataclass(frozen=True)
class _WorkItemEnded(CoordinationMessage):
    """A model's current work item has taken `seconds`."""

    model: int
    seconds: float
    is_last: bool


@dataclass(frozen=True, kw_only=True)
class MultiModelOffloadTrainer:
    """The callable that an engine runs on every rank to train several offloaded models.

    It returns a record of each work item that the rank ran, as `MultiModelTrainer` does for each model.

    Args:
        trainers: For each model, a trainer with the strategy `single`.
        remaining_steps: For each model, the number of steps after its checkpoint.
        num_groups: Number of layer groups of each model.
        folder: A private temporary folder on the ranks' machine.
    """

    trainers: Sequence[Trainer]
    remaining_steps: Sequence[int]
    num_groups: int
    folder: Path

    @property
    def saves_on_preemption(self) -> bool:
        """See `Trainer.saves_on_preemption`."""
        return all(trainer.saves_on_preemption for trainer in self.trainers)

    def __call__(self, ctx: Context) -> list[WorkRecord]:
        if not ctx.control_plane.has_virtual_clock:
            ctx.control_plane.limit_rank_log(MAX_TRACE_ENTRIES)
            # A pre-empted engine must not expect a timely answer: a rank may own no model, and a model's step lasts as
            # long as others hold the devices or write their checkpoints.
            ctx.control_plane.open_coordination_log(REQUEST_LOG_NAME).post(LeftLoop(ctx.rank))
        with closing(_WorkItemRunner(ctx, self)) as runner:
            for work_item, following in self._work_assigned_to_rank(ctx):
                if work_item.phase == "update":
                    runner.start_optimizer_step(work_item)
                else:
                    runner.run_on_device(work_item, following)
        return runner.records

    def _work_assigned_to_rank(self, ctx: Context) -> Iterator[tuple[WorkItem, WorkItem | None]]:
        """Yield each work item scheduled on this rank, with the next one, whose weights it can prefetch."""
        scheduler = LongestRemainingTimeScheduler(self.remaining_steps, self.num_groups, ctx.num_workers)
        log = ctx.control_plane.open_coordination_log(_LOG_NAME)

        def assign_own_device() -> list[tuple[WorkItem, WorkItem | None]]:
            work_item = scheduler.assign_free_devices().get(ctx.rank)
            if work_item is None:
                return []
            return [(work_item, scheduler.reserved.get(ctx.rank))]

        yield from assign_own_device()
        while not scheduler.is_finished:
            device_work_items = []
            for message in log.wait():
                if isinstance(message, _GradientsStored):
                    scheduler.record_gradient_copy(message.model)
                elif isinstance(message, _WorkItemEnded):
                    scheduler.complete_work_item(message.model, message.seconds, is_last=message.is_last)
                for update in scheduler.start_ready_optimizer_steps():
                    if update.model % ctx.num_workers == ctx.rank:
                        yield update, None
                device_work_items += assign_own_device()
            yield from device_work_items  # last, because the rank cannot start updates meanwhile


class _WorkItemRunner:
    """Runs the layer groups scheduled on one rank. Host-device copies and optimizer steps run in the background."""

    def __init__(self, ctx: Context, config: MultiModelOffloadTrainer) -> None:
        self._ctx = ctx
        self.records: list[WorkRecord] = []
        # Every rank can run the layer groups of every model. Only its own models have their data and optimizer here.
        own_context = single_rank_context(ctx)
        own_models = range(ctx.rank, len(config.trainers), ctx.num_workers)
        self._models = []
        for index, trainer in enumerate(config.trainers):
            prefix = config.folder / str(index)
            self._models.append(
                OffloadedModel(ctx, trainer.task, config.num_groups, prefix, verify=index in own_models)
            )
        self._loops = {}
        for index in own_models:
            self._loops[index] = _PausableTrainer(own_context, index, config.trainers[index], self._models[index])
        self._streams = {name: CpuOffloadStream(ctx, name) for name in ("to device", "to host", "optimizer")}
        threads = ("main", "to host", "optimizer")
        self._logs = {thread: ctx.control_plane.open_coordination_log(_LOG_NAME) for thread in threads}
        self._copies = dict[WorkItem, Callable[[], list[Tensor]]]()
        self._wait_for_gradients: Callable[[], Any] = lambda: None

    def run_on_device(self, work_item: WorkItem, following: WorkItem | None) -> None:
        """Load a batch or run a layer group's forward or backward, and prefetch the weights of `following`."""
        start = self._ctx.clock.now()
        result = None
        self._prefetch_weights(work_item, following)
        if work_item.group is None:
            result = self._loops[work_item.model].run_until_next_forward()
        else:
            self._run_layer_group(work_item, work_item.group)
        self._report_finished_work("main", work_item, start, result)

    def _prefetch_weights(self, work_item: WorkItem, following: WorkItem | None) -> None:
        """Start the copies that the two work items still need, and drop all others: two groups fit on the device."""
        needed = [work_item]
        if following is not None:
            # A load may build the model or restore its checkpoint, which would make an earlier copy stale.
            weights_may_change = work_item.phase == "load" and following.model == work_item.model
            if not weights_may_change:
                needed.append(following)
        copies = {}
        for item in needed:
            if item in self._copies:
                copies[item] = self._copies[item]
            elif item.group is not None:
                tensors = self._models[item.model].layer_group_tensors(item.group)
                copies[item] = self._streams["to device"].start_copy_to_device(list(tensors.values()))
        self._copies = copies

    def _run_layer_group(self, work_item: WorkItem, group: int) -> None:
        copies = self._copies.pop(work_item)()
        add_simulated_op_time(HOST_SYNC)  # no kernel was launched while the rank waited
        backward = work_item.phase == "backward"
        gradients = self._models[work_item.model].run_layer_group(group, copies, backward=backward)
        del copies  # frees the weights before waiting for the previous copy of gradients
        if backward:
            self._start_gradient_copy(work_item.model, gradients)

    def _start_gradient_copy(self, model: int, gradients: dict[str, Tensor]) -> None:
        def store_gradients() -> None:
            self._models[model].store_gradients(gradients)
            self._logs["to host"].post(_GradientsStored(model))

        self._wait_for_gradients()  # or gradients could pile up on the device
        self._wait_for_gradients = self._streams["to host"].start_job_after_kernels(store_gradients)

    def start_optimizer_step(self, work_item: WorkItem) -> None:
        """Step a model's optimizer, in the background unless it may need the global random number generators."""
        worker = self._loops[work_item.model].worker

        def update_model(thread: str) -> None:
            start = self._ctx.clock.now()
            worker.apply_gradients()
            self._report_finished_work(thread, work_item, start, None)

        if worker.is_update_deterministic:
            self._streams["optimizer"].start_job(lambda: update_model("optimizer"))
        else:
            update_model("main")

    def _report_finished_work(self, thread: str, work_item: WorkItem, start: float, result: ModelResult | None) -> None:
        end = self._ctx.clock.now()
        rank = self._ctx.rank
        record = WorkRecord(
            model=work_item.model,
            worker=rank,
            phase=work_item.phase,
            group=work_item.group,
            start_time=start,
            end_time=end,
            result=result,
        )
        self.records.append(record)
        is_last = result is not None
        self._logs[thread].post(_WorkItemEnded(work_item.model, end - start, is_last))

    def close(self) -> None:
        for stream in self._streams.values():
            stream.close()


class _PausableTrainer:
    """Runs a model's ordinary `Trainer`, with its data loading and checkpoints, as a coroutine.

    Its thread runs only while the caller waits, because they share the global random number generators.
    """

    worker: _OffloadedModelWorker

    def __init__(self, ctx: Context, index: int, trainer: Trainer, model: OffloadedModel) -> None:
        self._resumed = ctx.queue()
        self._paused = ctx.queue()
        num_threads = torch.get_num_threads()

        def train_model() -> None:
            self._resumed.get()
            torch.set_num_threads(num_threads)
            self.worker = _OffloadedModelWorker(trainer.task, ctx.seed, model, self._pause)
            self._paused.put(SingleRankContext(ctx, index, step_numbers=None).train_model(trainer, self.worker))

        ctx.spawn(train_model, f"model {index}", daemon=True)

    def _pause(self) -> None:
        self._paused.put(None)
        self._resumed.get()

    def run_until_next_forward(self) -> ModelResult | None:
        """Finish the current step and load the next batch. Return None, or the result if the training has ended."""
        self._resumed.put(None)
        result: ModelResult | None = self._paused.get()
        return result


class _OffloadedOptimizerStep(OptimizerStep):
    def _step_optimizer(self) -> None:
        step_optimizer_on_host(self.optimizer)


class _OffloadedModelWorker(Stateful, Worker):
    """Steps an offloaded model's optimizer on the CPU, once the devices have run forward and backward.

    Attributes:
        is_update_deterministic: Whether the first optimizer step drew no random numbers, or None before it.
    """

    saved = ("model", "_optimizer")

    @untimed()
    def __init__(self, task: Task, seed: int, offloaded: OffloadedModel, wait_for_update: Callable[[], None]) -> None:
        self.model = task.build_model(seed)
        self._offloaded = offloaded
        self._wait_for_update = wait_for_update
        for name, tensor in (*self.model.named_parameters(), *self.model.named_buffers()):
            if name in offloaded.state:  # the optimizer then updates the shared memory directly
                tensor.data = offloaded.state[name].copy_(tensor.detach())
        self._optimizer = _OffloadedOptimizerStep(task, self.model)
        for name, parameter in self.model.named_parameters():  # the devices run a model that has no optimizer
            reject_gradient_hooks(name, parameter)
            if parameter.requires_grad != (name in offloaded.gradients):
                raise StrategyError(
                    f"the optimizer function changes requires_grad of {name}, which the layer groups would not see.\n"
                    "  set it in the model function"
                )
        self.is_update_deterministic: bool | None = None

    def step(self, batches: Batches) -> StepResult:
        offloaded = self._offloaded
        optimizer = self._optimizer
        with untimed():
            batch = batches.take().map(torch.clone)  # a view would be saved with its whole dataset
        offloaded.write_shared_value("step", StepInProgress(batch, optimizer.loss_scale, [get_global_rng_state()]))
        self._wait_for_update()
        step = offloaded.read_shared_value("step")
        set_global_rng_state(step.rng_states[-1])
        return StepResult(step.loss, batch.num_samples, items=step.items)

    def apply_gradients(self) -> None:
        """Clip the gradients in host memory, and step the optimizer and its schedule."""
        offloaded = self._offloaded
        optimizer = self._optimizer
        step = offloaded.read_shared_value("step")
        for name, parameter in self.model.named_parameters():
            parameter.grad = offloaded.gradients[name] if name in step.has_gradient else None
        optimizer.normalize_gradients(1)
        if self.is_update_deterministic:
            optimizer.step()
            return
        # Continue this model's random stream, and find out whether later updates can run in the background.
        set_global_rng_state(step.rng_states[-1])
        before = peek_random_numbers()
        optimizer.step()
        was_skipped = optimizer.scaler is not None and optimizer.scaler.overflowed
        if self.is_update_deterministic is None and not was_skipped:
            self.is_update_deterministic = peek_random_numbers() == before
        step.rng_states.append(get_global_rng_state())
        offloaded.write_shared_value("step", step)
