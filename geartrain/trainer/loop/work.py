"""Where the training loop gets its work, and where it commits a finished step.

The `WorkSource` owns the position in the job, the data loader and the membership. The loop knows none of them.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from geartrain.checkpoint.manager import CheckpointManager
from geartrain.core.context import Context
from geartrain.core.protocols import (
    EndsEarly,
)
from geartrain.core.splits import split_global_batch
from geartrain.core.task.batch import Batches
from geartrain.core.task.sharded_batches import ShardedBatches
from geartrain.core.task.splitting import may_communicate
from geartrain.core.task_worker import TaskWorker
from geartrain.core.worker import StepResult, Worker
from geartrain.trainer.callbacks import StepMetrics
from geartrain.trainer.loop.job_history import JobHistory
from geartrain.trainer.loop.rounds import Rounds
from geartrain.trainer.loop.settings import TrainingSettings


@dataclass(frozen=True, kw_only=True)
class StepInput:
    """One worker's part of a step.

    Attributes:
        step: The index of the step, from 0.
        batches: Where to take the samples from, or None if this worker skips the step.
        is_member: Whether this worker takes part in the step's exchange, which it may do without samples.
        train: What to call instead of `Worker.step`, if the step may have any number of local batches.
    """

    step: int
    batches: Batches | None
    is_member: bool
    train: Callable[[Batches], StepResult] | None = None


class WorkSource:
    """Hands out the steps of a job whose workers were all launched together.

    For each step, call `get_work`, `finish_work` and, if its loss is finite, `commit`.

    Args:
        steps: The length of the job.

    Attributes:
        completed_steps: The number of committed steps, which is also the index of the next one.
        waits_for_lost_workers: Whether a step cannot be finished once another worker is gone.
    """

    waits_for_lost_workers = True

    def __init__(self, steps: int, worker: Worker, batches: Batches, rounds: Rounds) -> None:
        self._steps = steps
        self._early_ending_worker = worker if isinstance(worker, EndsEarly) else None
        self._batches = batches
        self._rounds = rounds
        self.completed_steps = 0

    def start(self, first_step: int) -> None:
        """Call once the checkpoint, if any, is loaded."""
        self.completed_steps = first_step

    def has_work(self) -> bool:
        """Return whether the job has another step."""
        return self.completed_steps < self._steps and not self.has_completed_schedule()

    def has_completed_schedule(self) -> bool:
        """Return whether the strategy ends the job early; see `EndsEarly`."""
        worker = self._early_ending_worker
        return worker is not None and worker.has_completed_schedule(self._steps)

    def get_work(self) -> StepInput:
        """Return this worker's part of the next step. This may change the members, and so communicate."""
        step = self.completed_steps
        trains = self._rounds.begin_step(step)
        return StepInput(step=step, batches=self._batches if trains else None, is_member=self._rounds.is_member)

    def finish_work(self) -> None:
        """Call as soon as the weights are updated, since this measures the worker's speed."""
        self._rounds.end_step()

    def recover(self, error: Exception) -> StepResult:
        """Raise `error`, which has interrupted the step, or else return its result so that the loop can save first."""
        raise error

    def discard(self) -> None:
        """Call instead of `commit` if the step has raised `RepeatStep`."""
        return

    def commit(self, work: StepInput) -> None:
        """Advance `completed_steps` past `work`."""
        self.completed_steps = work.step + 1

    def job_metrics(self, metrics: StepMetrics) -> StepMetrics:
        """Return the metrics of the whole job, given those of the workers of this launch."""
        return metrics

    @property
    def job_history(self) -> JobHistory | None:
        """The losses and events of all nodes, if the job has workers outside of this launch."""
        return None

    @property
    def job_steps(self) -> int:
        """The steps of the whole job so far, including any that this worker has not seen."""
        return self.completed_steps

    @property
    def has_left(self) -> bool:
        """Whether this worker is no longer part of the job, and must save and stop."""
        return False

    def raise_if_failed(self, *, is_saved: bool) -> None:
        """Raise the error for which this worker has left the job, if it has."""
        return

    def finish(self, finish_strategy: Callable[[], None]) -> bool:
        """End the job, and return whether this worker has its final model.

        Args:
            finish_strategy: Runs the strategy's last exchange.
        """
        finish_strategy()
        return True

    def notes(self) -> list[str]:
        """Return remarks for the user on who took part."""
        return []

    def prepare_checkpoint(self) -> None:
        """Bring absent workers up to date. All workers call this before they collect any state."""
        self._rounds.prepare_checkpoint()

    def state_dict(self) -> dict[str, Any]:
        return {"batches": self._batches.state_dict(), "rounds": self._rounds.state_dict()}

    def load_state_dict(self, state: dict[str, Any], checkpoint_manager: CheckpointManager) -> None:
        """Restore the data position and the round. With another layout, the other workers' states are read too."""
        if isinstance(self._batches, ShardedBatches):
            self._batches.load_state_dict(state["batches"], checkpoint_manager.read_data_positions())
        else:
            self._batches.load_state_dict(state["batches"])
        if checkpoint_manager.has_same_layout:
            self._rounds.load_state_dict(state["rounds"])
        else:
            self._rounds.load_other_layout(checkpoint_manager.read_client_states())


def allow_fewer_microbatches(
    training: TrainingSettings, ctx: Context, worker: Worker, shares: Sequence[int] | None
) -> None:
    """If the shares are unequal, let a worker with fewer samples than `num_microbatches` run them one by one.

    Args:
        shares: Each worker's part of the global batch, or None for an even split.
    """
    strategy = training.strategy
    count = strategy.num_microbatches or 1
    if count == 1 or not isinstance(worker, TaskWorker) or not strategy.can_skip_steps:
        return
    if shares is None:
        shares = split_global_batch(training.batch, range(ctx.num_workers))
        if count > max(shares):  # the step reports this mistake
            return
    if shares[ctx.rank] >= count:
        return
    if ctx.uses_meta_tensors or not may_communicate(training.task, worker.model):
        worker.allows_fewer_microbatches = True
