"""Where the steps of a test get their data: from a sharded loader, or from the rows of `job.steps`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Protocol, TypeVar

from geartrain.attach.data.batch_source import BatchSource
from geartrain.attach.data.work_split import BatchShare, Microbatch
from geartrain.attach.progress import StepWork

_Item = TypeVar("_Item")


class LoopData(Protocol[_Item]):
    """Builds what `StepDriver.iterate` yields."""

    @property
    def source(self) -> BatchSource | None:
        """None if the loop draws its rows itself. Its user has then declared that they may be divided."""

    def batches(self, work: StepWork) -> Sequence[Sequence[Any]]:
        """Return the global batches of the step to which `work` belongs."""

    def split(self, batches: Sequence[Sequence[Any]], share: BatchShare) -> list[Microbatch]:
        """Return the micro-batches of `share`."""

    def item(
        self,
        share: BatchShare,
        batches: Sequence[Sequence[Any]],
        microbatches: list[Microbatch],
        collated: list[Any],
        *,
        is_trial: bool = False,
    ) -> _Item:
        """Return the item for some `microbatches` of a step's `batches`. A trial's loss is not yet known as a sum."""

    def with_batches(self, item: _Item, collated: list[Any]) -> _Item:
        """Return `item` with another load of its samples."""
