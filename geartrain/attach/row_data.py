"""The data of a loop over `job.steps(batch_size=...)`, which gets only positions in the global batch."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from geartrain.attach.data.work_split import BatchShare, Microbatch, split_step
from geartrain.attach.progress import Progress, StepWork


class RowData:
    """The `LoopData` of such a loop, whose item is the number of the step.

    Attributes:
        rows: Those of the current iteration.
    """

    source = None

    def __init__(self, progress: Progress) -> None:
        self._progress = progress
        self.rows: list[int] | None = None

    def take(self, share: BatchShare) -> StepWork:
        """Give the loop the rows of `share`."""
        work = StepWork(num_job_samples=share.batch)
        batches = self.batches(work)
        microbatches = self.split(batches, share)
        self.item(share, batches, microbatches, [])
        return StepWork(microbatches=microbatches, num_job_samples=share.batch)

    def batches(self, work: StepWork) -> Sequence[Sequence[Any]]:
        count = self._progress.dispatcher.strategy_loop.num_microbatches
        return [range(work.num_job_samples // count)] * count

    def split(self, batches: Sequence[Sequence[Any]], share: BatchShare) -> list[Microbatch]:
        return split_step(batches, share)

    def item(
        self,
        share: BatchShare,
        batches: Sequence[Sequence[Any]],
        microbatches: list[Microbatch],
        collated: list[Any],
        *,
        is_trial: bool = False,
    ) -> int:
        self.rows = list(microbatches[0].samples)
        self._progress.batch_weight = microbatches[0].weight
        if self._progress.plan.loss_reduction == "sum":
            self._progress.dispatcher.backward.scale_gradients(len(batches[0]) / len(self.rows))
        return self._progress.step

    def with_batches(self, item: int, collated: list[Any]) -> int:
        return item
