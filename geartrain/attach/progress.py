"""What a user's loop trains on, how far it has come, and how that is saved."""

from __future__ import annotations

import copy
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from torch import Tensor, nn

from geartrain.attach.data.position import LoaderPosition
from geartrain.attach.data.work_split import BatchShare, Microbatch, WorkPlan
from geartrain.attach.dispatcher import HookDispatcher
from geartrain.attach.schedules import LoopSchedules
from geartrain.attach.workers import Workers
from geartrain.common.errors import StrategyError
from geartrain.core.model.local_shards import local_tensor
from geartrain.core.stateful import on_devices_of


@dataclass(frozen=True, kw_only=True)
class StepWork:
    """What one worker trains on in a step.

    Attributes:
        microbatches: Empty if the worker loads its own batches.
        batches: The step's global batches, if a sharded loader has read them.
        is_whole: Whether they are whole batches of the loader, on all workers.
        num_job_samples: The size of the whole step, on all workers.
        checksum: That of the global batch, if all workers read the same one.
        on_end: Moves a sharded loader past this step.
    """

    microbatches: Sequence[Microbatch] = ()
    batches: Sequence[Sequence[Any]] = ()
    is_whole: bool = False
    num_job_samples: int = 0
    checksum: int | None = None
    ends_epoch: bool = False
    on_end: Callable[[], None] | None = None

    @property
    def is_from_loader(self) -> bool:
        """Whether a sharded loader has read it."""
        return self.on_end is not None

    @property
    def num_samples(self) -> int:
        """The samples that count for this worker."""
        return sum(microbatch.num_counted for microbatch in self.microbatches)


@dataclass(frozen=True, kw_only=True)
class PastShare:
    """A share of an earlier step. See `OpenStep` and `StepWork` for the attributes."""

    number: int
    share: BatchShare
    batches: Sequence[Sequence[Any]]


@dataclass(eq=False)
class OpenStep:
    """A step that the loop has begun. After a `break` it stays open, and gets the next epoch's `work` instead.

    Attributes:
        number: The job's completed steps before it.
    """

    number: int
    share: BatchShare
    work: StepWork = StepWork()


class Progress:
    """The state of a loop besides its weights, its optimizers and its strategy.

    A step is open from its share until the loop asks for the next one, because schedulers and moving averages are
    updated after the optimizer. A loop that never asks is only counted.

    Attributes:
        extra_state: The objects that follow the job's steps, besides the schedulers.
        asks_for_step_ends: Whether the loop has read `AttachedJob.ends_step`.
        batch_weight: The `Microbatch.weight` of the batch or the rows that the loop has.
        length: The number of all steps, if it is known.
        num_ended_steps: Those of this process.
        has_ended: Whether the job has no more steps for this node.
        is_range_exhausted: Whether the script's loop over `job.epochs` or `job.steps` has run to its end.
        has_resumed_in_epoch: Whether a checkpoint has moved the loop into the middle of an epoch.
    """

    def __init__(self, dispatcher: HookDispatcher, workers: Workers) -> None:
        self.dispatcher = dispatcher
        self.workers = workers
        self.model = dispatcher.strategy_loop.model
        self.plan = WorkPlan()
        self.position = LoaderPosition()
        self.schedules = LoopSchedules(dispatcher.optimizers)
        self.extra_state: list[Any] = []
        self.asks_for_step_ends = False
        self.batch_weight = 1.0
        self.length: int | None = None
        self.open_step: OpenStep | None = None
        self.num_ended_steps = 0
        self.has_ended = False
        self.is_range_exhausted = False
        self.has_resumed_in_epoch = False
        self._held_state: list[Any] = []
        self._completed_steps = 0
        self._counted_steps = 0  # those of the dispatcher that `_completed_steps` includes
        # It fails on a single sample.
        has_batch_norm = any(isinstance(module, nn.BatchNorm1d | nn.BatchNorm2d) for module in self.model.modules())
        self._min_samples = 2 if has_batch_norm else 1

    def add_objects(self, schedulers: Sequence[Any], extra_state: Sequence[Any]) -> None:
        """Implement `AttachedJob.register`."""
        self.schedules.add(schedulers)
        self.extra_state.extend(extra_state)

    def set_plan(self, plan: WorkPlan) -> None:
        """Say how the loop takes its part of each global batch."""
        self.plan = plan

    def set_length(self, num_steps: int) -> None:
        """Say how many steps the job has in all."""
        self.length = num_steps
        self.dispatcher.set_remaining_steps(num_steps - self.step)

    @property
    def counts_microbatches(self) -> bool:
        """Whether the loop runs a fixed number of backward passes in a step, as far as it has shown."""
        # FSDP's gradients cannot be scaled, as those of fewer passes would have to be.
        return self.plan.unit > 1 and (self.workers.replica_size > 1 or not self.asks_for_step_ends)

    def whole_batch(self, total_local_samples: int = 0) -> BatchShare:
        """Return the share with which the workers of this launch divide the whole global batch evenly."""
        batch = self.plan.batch or 1
        return BatchShare(
            start=0,
            stop=batch,
            batch=batch,
            worker=self.workers.ctx.rank,
            num_workers=self.workers.ctx.num_workers,
            min_samples=self._min_samples,
            needs_equal_parts=self.workers.replica_size > 1,
            is_whole=bool(self.plan.coupled_loss),
            has_all_passes=self.counts_microbatches,
            total_local_samples=total_local_samples,
        )

    # --- counting ---

    @property
    def step(self) -> int:
        """See `AttachedJob.step`."""
        if self.open_step is None:
            return self._completed_steps + self.dispatcher.num_steps - self._counted_steps
        return self._completed_steps + self.dispatcher.has_stepped

    @property
    def is_step_taken(self) -> bool:
        """Whether a step is open, and an optimizer has stepped in it."""
        return self.open_step is not None and self.dispatcher.has_stepped

    @property
    def is_complete(self) -> bool:
        """Whether the job has reached its known length."""
        return self.length is not None and self.step >= self.length

    def move_to(self, step: int) -> None:
        """Continue after `step` completed steps."""
        self._completed_steps = step
        self._counted_steps = self.dispatcher.num_steps

    def begin_step(self, share: BatchShare) -> None:
        """Open the next step."""
        self.move_to(self.step)
        self.is_range_exhausted = False
        self.open_step = OpenStep(self.step, share)

    def assign(self, work: StepWork) -> None:
        """Give the open step its work."""
        assert self.open_step is not None, "a step is open"
        self.open_step.work = work

    def cancel_step(self) -> None:
        """Forget the open step, in which no optimizer has stepped."""
        self.open_step = None

    def end_step(self) -> OpenStep:
        """Count the open step, and return it."""
        step = self.open_step
        assert step is not None, "a step is open"
        self.open_step = None
        self.num_ended_steps += 1
        self.move_to(self._completed_steps + 1)
        if step.work.on_end is not None:
            step.work.on_end()
        return step

    def stop(self) -> None:
        """Give out no more steps. An open one counts only if it has been taken."""
        if self.is_step_taken:
            self.end_step()
        self.move_to(self.step)
        self.open_step = None
        self.has_ended = True

    # --- state ---

    def hold_attached_state(self) -> None:
        """Remember the schedules and the extra state, before the script changes them in an iteration that is void."""
        self.schedules.hold()
        self._held_state = copy.deepcopy([item.state_dict() for item in self.extra_state])

    def restore_attached_state(self) -> None:
        """Undo those changes."""
        self.schedules.release()
        for item, state in zip(self.extra_state, self._held_state, strict=True):
            item.load_state_dict(state)
        self._held_state = []

    def extra_tensors(self) -> dict[str, Tensor]:
        """Return the tensors of the modules in `extra_state`, which are averaged at the end.

        With local updates, each worker has a moving average of its own replica. Their mean is that of the mean model.
        """
        tensors = {}
        for index, item in enumerate(self.extra_state):
            if isinstance(item, nn.Module):
                for name, value in item.state_dict().items():
                    if isinstance(value, Tensor):
                        tensors[f"extra state {index}: {name}"] = local_tensor(value)
        return tensors

    def shared_state_dict(self) -> dict[str, Any]:
        """Return the state that is equal on all workers."""
        objects = [item.state_dict() for item in self.schedules.schedulers + self.extra_state]
        return {"step": self.step, **self.position.shared_state_dict(), "objects": objects}

    def load_shared_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the result of `shared_state_dict`."""
        objects = self.schedules.schedulers + self.extra_state
        if len(objects) != len(state["objects"]):
            raise StrategyError(
                f"the state has {len(state['objects'])} schedulers and other objects, and this job {len(objects)}.\n"
                "  attach the same ones as when it was saved"
            )
        self.move_to(state["step"])
        self.position.load_shared_state_dict(state, self.step)
        for item, item_state in zip(objects, state["objects"], strict=True):
            item.load_state_dict(on_devices_of(item.state_dict(), item_state))

    def state_dict(self) -> dict[str, Any]:
        """Return the state for a checkpoint."""
        self.schedules.restore_held()
        return self.shared_state_dict() | self.position.own_state_dict(self.step)

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the result of `state_dict`."""
        self.load_shared_state_dict(state)
        self.position.load_own_state_dict(state)
        self.has_resumed_in_epoch = self.position.index > 0
