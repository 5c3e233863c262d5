"""Draws the order of an epoch ahead of its first step, as a plain loader has by the time of its first batch.

Other random numbers, such as those of a validation, may then precede that step without changing the order.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from dataclasses import dataclass

from geartrain.attach.data.batch_source import BatchSource, SampleOrder, StepSamples, order_checksum


@dataclass(frozen=True, kw_only=True)
class DrawnEpoch:
    """An epoch whose sampler has begun. It is not read again, since a sampler or a stream may count its passes."""

    epoch: int
    order: SampleOrder
    steps: Iterator[StepSamples]
    num_first_batches: int

    def matches(self, epoch: int, order: SampleOrder) -> bool:
        """Return whether it is the one on which the job has settled. That may have another worker's order."""
        return self.epoch == epoch and order_checksum(self.order) == order_checksum(order)


def draw_epoch(source: BatchSource, epoch: int, order: SampleOrder, *, is_first: bool) -> DrawnEpoch:
    """Read the epoch's first step now. The arguments are those of `BatchSource.read_epoch`."""
    steps = source.read_epoch(epoch, order, is_first=is_first)
    first = next(steps)
    return DrawnEpoch(
        epoch=epoch, order=order, steps=itertools.chain([first], steps), num_first_batches=len(first.batches)
    )
