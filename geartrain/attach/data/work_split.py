"""Turns a share of the global batch into the micro-batches of one worker. This module does not import PyTorch."""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal

from geartrain.core.splits import shard_range

LossReduction = Literal["mean", "sum"]


@dataclass(frozen=True, kw_only=True)
class WorkPlan:
    """How a user's loop takes its part of the job.

    Attributes:
        batch: The samples of one step of the job, or None if each worker loads its own batches.
        loader_batch: The batch size of the loader, of which a step may accumulate several.
        unit: The passes of a step, if each takes a part of one batch. Such shares are multiples of it.
        max_share, max_microbatch: The most samples that one worker can take in a step, and in one pass.
        local_samples: The size of this node's own dataset, if each node has one.
        dataset, loader: The training data, if it is known. Unless it is local, it must be equal on all nodes.
        prefetch_steps: How many steps the loader's processes load ahead.
        loss_reduction: How the loop's loss combines the samples of a batch. None leaves that to the split test.
        coupled_loss: True if the workers take whole batches, and False if the user accepts any split. None tests it.
        is_under_library: Whether the loop is a library's, which has no `loss_reduction`.
    """

    batch: int | None = None
    loader_batch: int | None = None
    unit: int = 1
    max_share: int | None = None
    max_microbatch: int | None = None
    local_samples: int | None = None
    steps_per_epoch: int | None = None
    dataset: Any = None
    loader: Any = None
    prefetch_steps: int = 0
    loss_reduction: LossReduction | None = None
    coupled_loss: bool | None = None
    is_under_library: bool = False


@dataclass(frozen=True, kw_only=True)
class Microbatch:
    """The samples of one backward pass.

    Attributes:
        weight: The factor of their mean loss in the job's loss. A worker without samples must still run the loop's
            body, so it repeats another's with a weight of 0.
        num_counted: The number of samples without such repetitions.
        relative_length: Their mean length as a multiple of that of the step's samples, if those are known.
    """

    samples: Sequence[Any]
    weight: float
    num_counted: int = field(default=0, repr=False)
    relative_length: float = field(default=1.0, repr=False)


@dataclass(frozen=True, kw_only=True)
class StepDivision:
    """How all nodes divide a step. It is equal on all of them, and so is the order that `arrange_step` makes of it.

    Attributes:
        stops: Where the range of each node ends.
        weights, is_whole: See `SharePlan`.
        moves_pairs: Whether the script may rely on which samples are neighbors.
    """

    stops: tuple[int, ...]
    weights: tuple[float, ...]
    is_whole: bool
    moves_pairs: bool


@dataclass(frozen=True, kw_only=True)
class BatchShare:
    """The range `start:stop` of a global batch of size `batch`, which `num_workers` workers divide evenly.

    Attributes:
        worker: This worker's index among them.
        min_samples: A smaller micro-batch is repeated, which leaves its mean loss unchanged.
        needs_equal_parts: FSDP gives its ranks equal weights, so samples are repeated until all have as many.
        keeps_pairs: Whether all nodes have even shares. Workers then get even parts of any even batch.
        divides_pairs_of: The size of the batches whose parts may be odd all the same. Smaller ones keep their pairs,
            so that no part is a single sample.
        is_whole: Whether workers take whole micro-batches.
        min_divided_step: They also do in a step with fewer samples than this, whose parts would be too small.
        has_all_passes: Whether the loop needs a pass for each of a step's batches, as when it counts them.
        batches_per_pass: With that, how many count as one pass, because the main node's workers run them at once.
        total_local_samples: The sum of the sizes of the nodes' own datasets.
        division: That of the whole step, if its samples may be arranged by their lengths.
    """

    start: int
    stop: int
    batch: int
    worker: int = 0
    num_workers: int = 1
    min_samples: int = 1
    needs_equal_parts: bool = False
    keeps_pairs: bool = False
    divides_pairs_of: int = 0
    is_whole: bool = False
    min_divided_step: int = 0
    has_all_passes: bool = False
    batches_per_pass: int = 1
    total_local_samples: int = 0
    division: StepDivision | None = None

    def keeps_whole(self, batches: Sequence[Sequence[Any]]) -> bool:
        """Return whether no worker divides any of a step's `batches`."""
        return self.is_whole or sum(len(batch) for batch in batches) < self.min_divided_step

    def is_all_of(self, batch: Sequence[Any]) -> bool:
        """Return whether this worker takes `batch` as it is."""
        return self.stop - self.start == self.batch and self.num_workers == 1 and len(batch) >= self.min_samples

    def scaled_to(self, size: int) -> range:
        """Return the same fraction of `range(size)`. The results of adjacent shares are adjacent."""
        return range(self.start * size // self.batch, self.stop * size // self.batch)

    def rows_of(self, size: int) -> range:
        """Return this share of a batch of `size` samples, such as the smaller one that ends an epoch."""
        if not self.keeps_pairs or size % 2 or size == self.divides_pairs_of:
            return self.scaled_to(size)
        pairs = self.scaled_to(size // 2)
        return range(2 * pairs.start, 2 * pairs.stop)

    def own_part(self, samples: Sequence[Any], sample_weight: float, filler: Any) -> Microbatch:
        """Return this worker's part of `samples`, or `filler` if that is empty."""
        indices = shard_range(len(samples), self.num_workers, self.worker)
        if self.keeps_pairs and len(samples) % 2 == 0 and len(samples) >= 2 * self.num_workers:
            pairs = shard_range(len(samples) // 2, self.num_workers, self.worker)
            indices = range(2 * pairs.start, 2 * pairs.stop)
        if self.needs_equal_parts and samples:
            size = math.ceil(len(samples) / self.num_workers)
            own = [samples[(self.worker * size + offset) % len(samples)] for offset in range(size)]
            weight = sample_weight * len(samples) / self.num_workers
        else:
            own = list(samples[indices.start : indices.stop])
            weight = sample_weight * len(own)
        if not own:
            own = [filler] * (2 if self.keeps_pairs else 1)
        repeats = math.ceil(self.min_samples / len(own))
        return Microbatch(samples=own * repeats, weight=weight, num_counted=len(indices))


SplitBatches = Callable[[Sequence[Sequence[Any]], BatchShare], list[Microbatch]]


def mean_relative_length(microbatches: Sequence[Microbatch]) -> float:
    """Return that of all their samples."""
    count = sum(each.num_counted for each in microbatches)
    return sum(each.num_counted * each.relative_length for each in microbatches) / count if count else 1.0


def gradient_factors(microbatches: Sequence[Microbatch], count: int | None = None) -> list[float]:
    """Return the factor of each one's gradients in a loop that divides their losses by `count`, or by their number."""
    count = count or len(microbatches)
    weights = [microbatch.weight for microbatch in microbatches]
    if len(set(weights)) == 1:
        return [count / len(weights)] * len(weights)
    return [weight * count / sum(weights) for weight in weights]


def split_each_batch(batches: Sequence[Sequence[Any]], share: BatchShare) -> list[Microbatch]:
    """Take a part of each of a step's batches, for a loop that runs a fixed number of backward passes.

    Example:
        >>> split_each_batch([[1, 2, 3, 4], [5, 6, 7, 8]], BatchShare(start=0, stop=2, batch=8))
        [Microbatch(samples=[1], weight=0.125), Microbatch(samples=[5], weight=0.125)]
    """
    microbatches = []
    for start in range(0, len(batches), share.batches_per_pass):
        group = batches[start : start + share.batches_per_pass]
        batch = group[0] if len(group) == 1 else list(itertools.chain(*group))
        rows = share.rows_of(len(batch))
        sample_weight = len(group) / (len(batch) * len(batches))
        microbatches.append(share.own_part(batch[rows.start : rows.stop], sample_weight, batch[0]))
    return microbatches


def split_with_limit(batches: Sequence[Sequence[Any]], share: BatchShare, limit: int) -> list[Microbatch]:
    """Take consecutive samples, in micro-batches of at most `limit`. The share's workers get equally many of those.

    Example:
        >>> split_with_limit([[1, 2, 3, 4], [5, 6, 7, 8]], BatchShare(start=1, stop=4, batch=8), limit=2)
        [Microbatch(samples=[2, 3], weight=0.25), Microbatch(samples=[4], weight=0.125)]
    """
    rows = share.scaled_to(sum(len(batch) for batch in batches))
    filler = batches[0][0]
    # The loss is a mean of the batches' means, so only the samples of equally large batches can be mixed.
    samples_by_batch_size: dict[int, list[Any]] = {}
    offset = 0
    for batch in batches:
        own = batch[max(rows.start - offset, 0) : max(rows.stop - offset, 0)]
        samples_by_batch_size.setdefault(len(batch), []).extend(own)
        offset += len(batch)

    microbatches = []
    for batch_size, samples in samples_by_batch_size.items():
        count = math.ceil(len(samples) / (limit * share.num_workers))
        for index in range(count):
            part = shard_range(len(samples), count, index)
            sample_weight = 1 / (batch_size * len(batches))
            microbatches.append(share.own_part(samples[part.start : part.stop], sample_weight, filler))
    return microbatches or [share.own_part([], 0.0, filler)]


def split_between_batches(batches: Sequence[Sequence[Any]], share: BatchShare) -> list[Microbatch]:
    """Take whole batches, which is right for any loss. The share's workers get equally many."""
    # Rounding up leaves the main node, whose share is the first, a batch even in the short step that ends an epoch.
    indices = range(*(math.ceil(bound * len(batches) / share.batch) for bound in (share.start, share.stop)))
    num_passes = math.ceil(len(indices) / share.num_workers)
    if share.has_all_passes:
        num_passes = max(num_passes, math.ceil(len(batches) / share.batches_per_pass))
    own = [batches[index] for index in indices[share.worker :: share.num_workers]]
    microbatches = [Microbatch(samples=batch, weight=1 / len(batches), num_counted=len(batch)) for batch in own]
    while len(microbatches) < max(1, num_passes):
        microbatches.append(Microbatch(samples=batches[0], weight=0.0))
    return microbatches


def split_step(
    batches: Sequence[Sequence[Any]], share: BatchShare, divide: SplitBatches = split_each_batch
) -> list[Microbatch]:
    """Return a worker's micro-batches of a step: whole batches if its share says so, or else those of `divide`."""
    if len(batches) == 1 and share.is_all_of(batches[0]) and divide is split_each_batch:  # the commonest case, quickly
        return [Microbatch(samples=list(batches[0]), weight=1.0, num_counted=len(batches[0]))]
    return split_between_batches(batches, share) if share.keeps_whole(batches) else divide(batches, share)
