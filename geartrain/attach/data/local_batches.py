"""Forms the batches of a node that has its own dataset, which it reads over and over, at the pace of its share."""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Any

from geartrain.attach.data.batch_source import BatchSource, StepSamples
from geartrain.attach.data.work_split import BatchShare, Microbatch, SplitBatches, split_each_batch, split_step


def endless_samples(source: BatchSource, num_read: int) -> Iterator[Any]:
    """Yield the samples of one pass after the other, without the first `num_read`."""
    first_pass, offset = divmod(num_read, len(source.dataset))
    for number in itertools.count(first_pass):
        steps = source.read_epoch(number, source.seeded_order(number))
        samples = (sample for step in steps for batch in step.batches for sample in batch)
        yield from itertools.islice(samples, offset, None)
        offset = 0


def take_local_step(
    source: BatchSource, divide: SplitBatches, samples: Iterator[Any], share: BatchShare
) -> tuple[StepSamples, list[Microbatch]]:
    """Return the node's batches for its `share`, and this worker's part of them."""
    size = max(share.stop - share.start, 1)
    count = source.batches_per_step
    if divide is not split_each_batch:  # a library runs as many passes as it needs
        count = math.ceil(size / source.batch_size) if share.is_whole else 1
    batches: list[Sequence[Any]] = [list(itertools.islice(samples, math.ceil(size / count))) for _ in range(count)]
    # The exact fraction, since a share is rounded to whole samples.
    fraction = len(source.dataset) / share.total_local_samples
    microbatches = split_step(batches, replace(share, start=0, stop=share.batch), divide)
    weighted = [replace(microbatch, weight=microbatch.weight * fraction) for microbatch in microbatches]
    return StepSamples(batches=batches), weighted
