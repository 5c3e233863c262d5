"""The `StepProvider` of a job whose workers never change."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from torch import Tensor

from geartrain.attach.choice import ChoosesStrategy
from geartrain.attach.data.work_split import BatchShare
from geartrain.attach.progress import OpenStep, PastShare, Progress, StepWork
from geartrain.common.errors import RunError
from geartrain.pool.environment import is_started_by_pool

if TYPE_CHECKING:
    from geartrain.attach.verification.verifier import Verifier
    from geartrain.core.clock import Stopwatch

_MEASURED_STEPS = 5
"""Under `auto`, workers divide the batch by their speeds once, after this many steps. Chosen, not measured."""


class FixedSteps:
    """Gives each worker the same share in every step. The first worker decides the order of the samples."""

    verifier: Verifier | None = None

    def __init__(self, progress: Progress) -> None:
        self._progress = progress
        self._dispatcher = progress.dispatcher
        self._workers = progress.workers
        self._uneven_share: BatchShare | None = None
        self._share: BatchShare | None = None  # the last one that was given
        self._takes_whole = False
        self._has_measured = False
        self._timings: list[tuple[int, Stopwatch]] = []  # the samples and the time of each measured step

    # --- before the first step ---

    def prepare_shares(self) -> None:
        plan = self._progress.plan
        if plan.local_samples is not None or any(self._workers.all_gather(plan.max_share or 0)):
            self._divide_unevenly()

    def _divide_unevenly(self) -> None:
        from geartrain.attach.uneven_shares import uneven_share  # most jobs divide their batches evenly

        self._uneven_share = uneven_share(self._progress, self._timings, is_whole=self._takes_whole)

    def set_length(self, num_steps: int) -> None:
        self._progress.set_length(num_steps)

    def share_setting(self, name: str, value: Any) -> None:
        return

    def follow_setting(self, name: str, own: Any) -> Any:
        return own

    # --- a step ---

    def agree_on_order(self) -> None:
        # An epoch's order depends on all that the script has drawn, even to evaluate.
        position = self._progress.position
        step = self._progress.step
        if position.is_between_epochs(step):
            position.settle_order(self._workers.broadcast(position.next_order()), step)

    def next_share(self) -> BatchShare | None:
        if self._progress.num_ended_steps == 1 and self._has_batch_for_each_worker:
            self._takes_whole = all(self._workers.all_gather(self._progress.asks_for_step_ends))
        if len(self._timings) == _MEASURED_STEPS and not self._has_measured:
            self._has_measured = True
            self._divide_unevenly()
        share = self._uneven_share or self._progress.whole_batch()
        self._share = replace(share, is_whole=True) if self._takes_whole else share
        return self._share

    @property
    def _has_batch_for_each_worker(self) -> bool:
        """Whether whole batches keep all workers equally busy. The first step shows whether the loop can take them."""
        plan = self._progress.plan
        is_even = self._uneven_share is None and self._workers.replica_size == 1 and not self._workers.is_alone
        return is_even and plan.loader_batch is not None and plan.unit % self._workers.ctx.num_workers == 0

    @property
    def _splits_by_speed(self) -> bool:
        plan = self._progress.plan
        is_auto = isinstance(self._dispatcher.step_hooks, ChoosesStrategy)
        return is_auto and plan.batch is not None and plan.local_samples is None and not self._workers.is_alone

    @property
    def is_timed(self) -> bool:
        return not self._has_measured and self._splits_by_speed

    @property
    def total_local_samples(self) -> int:
        return 0 if self._uneven_share is None else self._uneven_share.total_local_samples

    def planned_share(self, step: OpenStep, steps_ahead: int) -> BatchShare:
        return step.share

    def make_up_lost_shares(self, load: Callable[[PastShare], Any]) -> Iterator[Any]:
        return iter(())

    def count_work(self, work: StepWork, replaced: StepWork) -> None:
        return

    def count_loss(self, loss: Tensor) -> None:
        return

    def weight_of_items(self, count: float) -> float:
        return count / (sum(self._workers.all_gather(count)) or 1)

    def skip_batch(self, step: OpenStep) -> None:
        raise RunError(
            "the loop asks for the data of the next step, but has not called optimizer.step() for this one.\n"
            "  to accumulate gradients, give attach num_microbatches; to evaluate, use the unsharded loader;\n"
            "  to skip a batch on a fixed cluster, whose other workers would wait, multiply its loss by 0",
            step=self._progress.step,
        )

    def end_step(self, step: OpenStep, save_before_exit: Callable[[], None]) -> None:
        if self.is_timed and step.share is self._share:  # the split test gives other shares
            self._timings.append((step.work.num_samples, self._dispatcher.stopwatch))

    def job_means(self, means: Sequence[float]) -> list[float]:
        return list(means)

    # --- state, and the end ---

    def state_dict(self) -> dict[str, Any]:
        return {}

    def note_checkpoint(self, step: int) -> None:
        return

    def load_state_dict(self, state: dict[str, Any]) -> None:
        return

    @property
    def is_complete(self) -> bool:
        # As on a main node, a pool's script that leaves its loop by itself has stopped early.
        return self._progress.is_complete or (is_started_by_pool() and sys.exception() is None)

    def finish(self) -> None:
        self._dispatcher.finish()
        has_replicas = self._workers.ctx.num_workers > 1 and self._workers.replica_size == 1
        if has_replicas and self._dispatcher.look_ahead is None and not self._dispatcher.step_hooks.sums_gradients:
            for tensor in self._progress.extra_tensors().values():
                if tensor.is_floating_point():
                    self._workers.average(tensor)

    def leave(self) -> None:
        return

    def closing(self) -> AbstractContextManager[None]:
        return nullcontext()
