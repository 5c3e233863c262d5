"""The budget of steps that the workers of an asynchronous strategy share.

A job of S steps on W workers has S * W local batches. A worker that becomes free claims the next one from a shared
counter, and claim number n belongs to step n // W. Every worker still passes through every step, so schedules, logs and
checkpoints count the job's steps. But it may train on any number of batches in each:

    step                 0   1   2   3   4   5
    fast                 1   2   1   2   1   2
    three times slower   1   0   1   0   1   0

When a worker is lost, the one batch that it had claimed is dropped, and the others use the rest of the budget.
Workers that step together claim together. If such groups differ in size, the last claim may exceed the budget.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterator, Sequence
from statistics import fmean
from typing import Any

from geartrain.checkpoint.manager import CheckpointManager
from geartrain.common.compute_accounting import untimed
from geartrain.core.context import Context
from geartrain.core.gradients.backward import is_nonfinite
from geartrain.core.optim.optimizer_step import OptimizerStep
from geartrain.core.protocols import ExchangesPerJobStep
from geartrain.core.splits import shard_range
from geartrain.core.task.batch import Batches
from geartrain.core.task.client_batches import ClientBatches
from geartrain.core.task.sharded_batches import ShardedBatches
from geartrain.core.training_step import HookedWorker
from geartrain.core.worker import StepResult, Worker
from geartrain.trainer.loop.rounds import Rounds
from geartrain.trainer.loop.settings import TrainingSettings
from geartrain.trainer.loop.work import StepInput, WorkSource


class SharedSampleOrder:
    """Hands out the local batches of the job's sample order, each to one worker.

    It has its own counter, because loader processes read batches before the worker claims a step for them.

    Args:
        batch: The global batch size.
    """

    def __init__(self, ctx: Context, batch: int) -> None:
        self._ctx = ctx
        self._batch = batch
        self._offset = 0  # the counter starts from 0 again after a resume
        self._unused: deque[int] = deque()

    def __iter__(self) -> Iterator[tuple[int, range]]:
        """Yield the index of a global batch and the positions in it, for each of this worker's next batches."""
        for number in list(self._unused):
            yield self._locate(number)
        while True:
            number = self._fetch_add(1)
            self._unused.append(number)
            yield self._locate(number)

    def mark_used(self) -> None:
        """Call after training on a batch."""
        self._unused.popleft()

    def _locate(self, number: int) -> tuple[int, range]:
        index, shard = divmod(number, self._ctx.num_workers)
        return index, shard_range(self._batch, self._ctx.num_workers, shard)

    def _fetch_add(self, amount: int) -> int:
        return self._offset + self._ctx.control_plane.fetch_add("sample order", amount)

    def start_at(self, step: int) -> None:
        """Begin with global batch `step`."""
        self._offset = step * self._ctx.num_workers

    def state_dict(self) -> dict[str, Any]:
        """Return the position. All workers must have paused."""
        return {"offset": self._fetch_add(0), "unused": list(self._unused)}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._offset = state["offset"]
        self._unused = deque(state["unused"])


class StepBudget(WorkSource):
    """Lets a worker train on as many of a step's local batches as it can claim.

    Args:
        optimizers: Those of this worker. Their schedules follow the job's steps from now on.
        has_equal_shares: Whether the global batch is split evenly, so that any worker can take any part of it.

    Attributes:
        num_batches: The local batches that this worker has trained on.
    """

    def __init__(
        self,
        training: TrainingSettings,
        ctx: Context,
        worker: Worker,
        batches: Batches,
        rounds: Rounds,
        optimizers: Sequence[OptimizerStep],
        *,
        has_equal_shares: bool,
    ) -> None:
        super().__init__(training.steps, worker, batches, rounds)
        self._ctx = ctx
        self._worker = worker
        self._optimizers = optimizers
        for optimizer in optimizers:
            optimizer.follows_job_steps = True
        groups = training.strategy.asynchronous_groups(ctx.nodes[: ctx.num_workers])
        self._group = next(group for group in groups if ctx.rank in group)
        self._group_sizes = [len(group) for group in groups]
        self._exchanging_hooks = None
        if isinstance(worker, HookedWorker) and isinstance(worker.step_hooks, ExchangesPerJobStep):
            self._exchanging_hooks = worker.step_hooks
        self._may_share_data = has_equal_shares and not training.task.local_data
        self._order = SharedSampleOrder(ctx, training.batch)
        self._shared_loader: ShardedBatches | None = None
        self.num_batches = 0
        self._start_at(0)

    def _start_at(self, step: int) -> None:
        # Every worker begins with one batch of this step, and the counter hands out those of the later steps.
        self._claim = step * self._ctx.num_workers
        self._offset = (step + 1) * self._ctx.num_workers
        self._order.start_at(step)

    def start(self, first_step: int) -> None:
        super().start(first_step)
        loader = self._batches
        if not self._may_share_data or not isinstance(loader, ShardedBatches) or isinstance(loader, ClientBatches):
            return
        with untimed():
            if not loader.is_sharded_stream:  # only now, since a resumed run keeps the saved split
                loader.follow(iter(self._order))
                self._shared_loader = loader

    @property
    def has_own_data(self) -> bool:
        """Whether the others cannot read this worker's samples, so that it reads them at its own pace."""
        return self._shared_loader is None and not self._ctx.changes_clients

    def finished_steps(self, num_live_workers: int) -> int:
        """Return how many global batches all workers together had finished when this one made its latest claim."""
        num_claimed = self._claim + len(self._group)
        # Each live worker holds one claim that it has not finished.
        return min((num_claimed - num_live_workers) // self._ctx.num_workers, self._steps)

    def get_work(self) -> StepInput:
        return StepInput(step=self.completed_steps, batches=self._batches, is_member=True, train=self.train)

    def _has_claim_in_step(self) -> bool:
        return self._claim // self._ctx.num_workers <= self.completed_steps

    def train(self, batches: Batches) -> StepResult:
        """Train on this worker's batches of the current step, and advance the learning rate schedule."""
        if self._exchanging_hooks is not None:
            self._exchanging_hooks.begin_job_step(has_batch=self._has_claim_in_step())
        results = []
        while self._has_claim_in_step():
            self._rounds.begin_step(self.num_batches)  # a client's round is counted in its own batches
            result = self._worker.step(batches)
            results.append(result)
            self.num_batches += 1
            if self._shared_loader is not None:
                self._order.mark_used()
            if result.loss is not None and not math.isfinite(result.loss):
                return result
            self._claim = self._claim_next()
            if self._has_claim_in_step() and self._has_nonfinite_weights():
                break  # or this worker's next loss would hide whose loss was the cause
        for optimizer in self._optimizers:
            optimizer.end_job_step()
        return _combine_results(results)

    def _claim_next(self) -> int:
        """Claim a batch for each worker of the group, and return the number of the first."""
        ctx = self._ctx
        leader, *members = self._group
        if ctx.rank != leader:
            return int(ctx.control_plane.receive_value(f"claim of worker {ctx.rank} after batch {self.num_batches}"))
        claim = self._fetch_add(len(self._group))
        for member in members:
            ctx.control_plane.send_value(f"claim of worker {member} after batch {self.num_batches}", claim)
        return claim

    def _fetch_add(self, amount: int) -> int:
        return self._offset + self._ctx.control_plane.fetch_add("step budget", amount)

    def _has_nonfinite_weights(self) -> bool:
        with untimed():
            return not self._ctx.uses_meta_tensors and is_nonfinite(self._worker.nonfinite_flag_param)

    def state_dict(self) -> dict[str, Any]:
        if self._shared_loader is not None:
            self._shared_loader.set_job_position(self.completed_steps)
        budget = {
            "group_sizes": self._group_sizes,
            "num_batches": self.num_batches,
            "claim": self._claim,
            "offset": self._fetch_add(0),
            "order": None if self._shared_loader is None else self._order.state_dict(),
        }
        return {**super().state_dict(), "budget": budget}

    def load_state_dict(self, state: dict[str, Any], checkpoint_manager: CheckpointManager) -> None:
        super().load_state_dict(state, checkpoint_manager)
        self._start_at(checkpoint_manager.first_step)
        self.num_batches = checkpoint_manager.first_step
        budget = state.get("budget")
        if budget is None:  # a single worker has saved it
            return
        has_same_workers = checkpoint_manager.has_same_layout and budget["group_sizes"] == self._group_sizes
        if has_same_workers or len(self._group) == 1:  # the workers of a new group must agree on it
            self.num_batches = budget["num_batches"]
        if has_same_workers:
            self._claim = budget["claim"]
            self._offset = budget["offset"]
            if budget["order"] is not None:
                self._order.load_state_dict(budget["order"])


def _combine_results(results: Sequence[StepResult]) -> StepResult:
    """Return the result of a step from those of the batches that a worker has trained on in it."""
    if not results:
        return StepResult(None, 0)
    last = results[-1]
    if len(results) == 1:
        return last

    loss = last.loss
    total_weight = sum(result.loss_weight for result in results)
    if loss is not None and total_weight > 0:
        loss = sum((result.loss or 0.0) * result.loss_weight for result in results) / total_weight
    staleness = None
    if last.staleness is not None:
        staleness = fmean(result.staleness or 0.0 for result in results)
    items = None if last.items is None else total_weight
    samples = sum(result.samples for result in results)
    return StepResult(loss, samples, staleness=staleness, values=last.values, items=items)
