"""The loop in which a rank runs turns of any model on its device, and updates its own models on the host.

Ranks report finished turns to a log that all read in the same order, so their schedulers agree without a master.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from geartrain.distributed.parallel.host_stream import HostStream
from geartrain.distributed.parallel.sharp.scheduler import LongestRemainingFirst, ModelTurn
from geartrain.distributed.parallel.sharp.spilled_model import SpilledModel, StepInProgress
from geartrain.perf.capture.compute_accounting import HOST_SYNC, add_simulated_op_time, uncharged
from geartrain.training.core.backward import step_optimizer_on_host
from geartrain.training.core.context import Context
from geartrain.training.core.optimizer_step import OptimizerStep
from geartrain.training.core.worker import StepResult, Worker
from geartrain.training.shared_devices import SoloContext, single_rank_context
from geartrain.training.task.batch import Batches
from geartrain.training.task.definition import Task
from geartrain.training.task.rng import get_global_rng_state, set_global_rng_state
from geartrain.training.trainer import Trainer


@dataclass(frozen=True, kw_only=True)
class SharpTrainer:
    """The callable that an engine runs on every rank to train several spilled models.

    It returns a record of each turn that the rank ran, as `JobQueueTrainer` does for each model.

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

    def __call__(self, ctx: Context) -> list[dict[str, Any]]:
        alone, own = single_rank_context(ctx), range(ctx.rank, len(self.trainers), ctx.num_workers)
        models = [
            SpilledModel(ctx, trainer.task, self.num_groups, self.folder / str(index), verify=index in own)
            for index, trainer in enumerate(self.trainers)
        ]
        loops = {index: _PausableTrainer(alone, index, self.trainers[index], models[index]) for index in own}
        log, records = ctx.control_plane.open_coordination_log("turns"), list[dict[str, Any]]()
        with closing(HostStream(ctx, "to device")) as stream:
            copies = dict[ModelTurn, Callable[[], list[Tensor]]]()
            for turn, following in self._assigned_turns(ctx):
                start, result = ctx.clock.now(), {}
                copies = {  # the two buffers
                    item: copies.get(item)
                    or stream.start_copy_to_device(list(models[item.model].group_state(item.group).values()))
                    for item in (turn, following)
                    if item and item.group is not None
                }
                if turn.group is None:
                    result = loops[turn.model].run_until_next_forward()
                else:
                    copies[turn]()
                    add_simulated_op_time(HOST_SYNC)  # no kernel was launched while the rank waited
                    models[turn.model].run_group(turn.group, copies.pop(turn)(), backward=turn.phase == "backward")
                end = ctx.clock.now()
                records.append({**turn._asdict(), "worker": ctx.rank, "start_time": start, "end_time": end, **result})
                log.post([ctx.rank, end - start, bool(result)])
        return records

    def _assigned_turns(self, ctx: Context) -> Iterator[tuple[ModelTurn, ModelTurn | None]]:
        """Follow the schedule of all ranks, and yield each turn of this one with the turn that it can prefetch."""
        scheduler = LongestRemainingFirst(self.remaining_steps, self.num_groups, ctx.num_workers)
        log = ctx.control_plane.open_coordination_log("turns")
        entries = (entry for unread in iter(log.wait, None) for entry in unread)
        while True:
            if turn := scheduler.assign_free_devices().get(ctx.rank):
                following = scheduler.reserved.get(ctx.rank)
                weights_will_change = following and following.model == turn.model and turn.phase == "update"
                yield turn, None if weights_will_change else following
            if not scheduler.running:
                return
            rank, seconds, is_last = next(entries)
            scheduler.complete_turn(rank, seconds, is_last=is_last)


class _PausableTrainer:
    """Runs a model's ordinary `Trainer`, with its data loading and checkpoints, as a coroutine.

    Its thread runs only while the caller waits, because they share the global random number generators.
    """

    def __init__(self, ctx: Context, index: int, trainer: Trainer, model: SpilledModel) -> None:
        self._resumed, self._paused = ctx.queue(), ctx.queue()
        num_threads = torch.get_num_threads()

        def train_model() -> None:
            self._resumed.get()
            torch.set_num_threads(num_threads)
            worker = _SpilledModelWorker(trainer.task, ctx.seed, model, self._pause)
            self._paused.put(SoloContext(ctx, index, step_numbers=None).train_model(trainer, worker))

        ctx.spawn(train_model, f"model {index}", daemon=True)

    def _pause(self) -> None:
        self._paused.put({})
        self._resumed.get()

    def run_until_next_forward(self) -> dict[str, Any]:
        """Finish the current step and load the next batch. Return {}, or the result if the training has ended."""
        self._resumed.put(None)
        return dict(self._paused.get())


class _SpilledOptimizerStep(OptimizerStep):
    def _step_optimizer(self) -> None:
        step_optimizer_on_host(self._task, self.optimizer)


class _SpilledModelWorker(Worker):
    """Steps a spilled model's optimizer on the CPU, once the devices have run forward and backward."""

    @uncharged()
    def __init__(self, task: Task, seed: int, spilled: SpilledModel, wait_for_backward: Callable[[], None]) -> None:
        self.model, self._spilled, self._wait_for_backward = task.build_model(seed), spilled, wait_for_backward
        for name, tensor in (*self.model.named_parameters(), *self.model.named_buffers()):
            if name in spilled.state:
                tensor.data = spilled.state[name].copy_(tensor.detach())
        self._optimizer = _SpilledOptimizerStep(task, self.model)

    def step(self, batches: Batches) -> StepResult:
        spilled, optimizer = self._spilled, self._optimizer
        with uncharged():
            batch = batches.take().map(torch.clone)  # a view would be saved with its whole dataset
        spilled.write_message("step", StepInProgress(batch, optimizer.loss_scale, [get_global_rng_state()]))
        self._wait_for_backward()
        step = spilled.read_message("step")
        set_global_rng_state(step.rng_states[-1])
        for name, parameter in self.model.named_parameters():
            parameter.grad = spilled.gradients[name] if name in step.has_gradient else None
        optimizer.normalize_gradients(1)
        optimizer.step()
        return StepResult(step.loss, batch.num_samples, items=step.items)

    def state_dict(self) -> dict[str, Any]:
        return {"model": self.model_state_dict(), "optimizer": self._optimizer.state_dict()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.model.load_state_dict(state["model"])
        self._optimizer.load_state_dict(state["optimizer"])
