"""Draws the order of an epoch ahead of its first step, as a plain loader has by the time of its first batch.

Other random numbers, such as those of a validation, may then precede that step without changing the order.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from dataclasses import dataclass

from geartrain.attach.data.batch_source import BatchSource, SampleOrder, StepSamples, order_checksum
from geartrain.attach.data.position import LoaderPosition


@dataclass(frozen=True, kw_only=True)
class DrawnEpoch:
    """An epoch whose sampler has begun. It is not read again, since a sampler or a stream may count its passes."""

    epoch: int
    order: SampleOrder
    steps: Iterator[StepSamples]
    num_first_batches: int

    def is_at(self, position: LoaderPosition) -> bool:
        """Return whether the job has settled on this epoch and order. It may have another worker's."""
        return self.epoch == position.epoch and order_checksum(self.order) == order_checksum(position.order)


def draw_epoch(source: BatchSource, position: LoaderPosition, step: int) -> None:
    """Draw the order now, if the job's next `step` begins an epoch."""
    if position.index > 0 or position.drawn is not None:
        return
    position.restore_generators()
    is_final = bool(position.order) and not position.is_between_epochs(step)
    order = position.order if is_final else position.generator_states()
    steps = source.read_epoch(position.epoch, order, is_first=step == 0)
    first = next(steps)
    position.drawn = DrawnEpoch(
        epoch=position.epoch, order=order, steps=itertools.chain([first], steps), num_first_batches=len(first.batches)
    )
