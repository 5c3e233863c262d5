"""Where the training loop gets its work, and where it commits a finished step.

The `WorkSource` owns the position in the job, the data loader and the membership. The loop knows none of them.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from geartrain.training.checkpoint.manager import CheckpointManager
from geartrain.training.core.protocols import (
    EndsEarly,
)
from geartrain.training.core.worker import Worker
from geartrain.training.elastic_task import ElasticTaskLoop, describe_rounds
from geartrain.training.rounds import Rounds
from geartrain.training.task.batch import Batches
from geartrain.training.task.sharded_batches import ShardedBatches


@dataclass(frozen=True, kw_only=True)
class Work:
    """One worker's part of a step.

    Attributes:
        step: The index of the step, from 0.
        batches: Where to take the samples from, or None if this worker skips the step.
        is_member: Whether this worker takes part in the step's exchange, which it may do without samples.
    """

    step: int
    batches: Batches | None
    is_member: bool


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

    def get_work(self) -> Work:
        """Return this worker's part of the next step. This may change the members, and so communicate."""
        step = self.completed_steps
        trains = self._rounds.begin_step(step)
        return Work(step=step, batches=self._batches if trains else None, is_member=self._rounds.is_member)

    def finish_work(self) -> None:
        """Call as soon as the weights are updated, since this measures the worker's speed."""
        self._rounds.end_step()

    def commit(self, work: Work) -> bool:
        """Advance `completed_steps` past `work`. Return False instead if the job has ended without this worker."""
        self.completed_steps = work.step + 1
        return True

    @property
    def job_steps(self) -> int:
        """The steps of the whole job so far, including any that this worker has not seen."""
        return self.completed_steps

    @property
    def has_left(self) -> bool:
        """Whether this worker is no longer part of the job, and must save and stop."""
        return False

    def raise_if_lost(self, *, is_saved: bool) -> None:
        """Raise `RunError` if this worker has left the job because of a failure."""
        return

    def finish(self, finish_strategy: Callable[[], None]) -> None:
        """End the job. `finish_strategy` runs the strategy's last exchange."""
        finish_strategy()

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


class ElasticWorkSource(WorkSource):
    """Hands out the steps of an elastic job, which this node may join late or leave early."""

    waits_for_lost_workers = False

    def __init__(self, steps: int, worker: Worker, batches: Batches, rounds: Rounds, loop: ElasticTaskLoop) -> None:
        super().__init__(steps, worker, batches, rounds)
        self._loop = loop

    def start(self, first_step: int) -> None:
        super().start(first_step)
        self._loop.begin(first_step)

    def has_work(self) -> bool:
        if not super().has_work():
            return False
        assignment = self._loop.node.begin_step()
        self.completed_steps = self._loop.step
        return assignment is not None

    def commit(self, work: Work) -> bool:
        self._loop.node.end_step()
        return super().commit(work)

    def state_dict(self) -> dict[str, Any]:
        return {**super().state_dict(), "elastic": self._loop.node.state_dict()}

    def load_state_dict(self, state: dict[str, Any], checkpoint_manager: CheckpointManager) -> None:
        super().load_state_dict(state, checkpoint_manager)
        self._loop.node.load_state_dict(state.get("elastic", {}))

    @property
    def job_steps(self) -> int:
        return self._loop.step

    @property
    def has_left(self) -> bool:
        return self._loop.node.has_left

    def raise_if_lost(self, *, is_saved: bool) -> None:
        self._loop.raise_if_lost(is_saved=is_saved)

    def finish(self, finish_strategy: Callable[[], None]) -> None:
        self._loop.finish(finish_strategy)

    def notes(self) -> list[str]:
        return [describe_rounds(self._loop.node.rounds_by_num_nodes)]
