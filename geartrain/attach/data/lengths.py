"""Arranges the samples of a step so that each node's share has its planned part of the tokens.

The shares stay ranges of positions, with their planned sizes. Samples trade places within their micro-batch, or whole
micro-batches within the step, so the step's gradient stays the same. Every node finds the same order by itself.
"""

from __future__ import annotations

import itertools
import os
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from statistics import fmean
from typing import Any

import numpy as np
from numpy.typing import NDArray
from torch import Tensor
from torch.utils.data import Subset

from geartrain.attach.data.batch_source import BatchSource, StepSamples
from geartrain.attach.data.work_split import BatchShare, Microbatch, SplitBatches, StepDivision

_GOOD_ENOUGH = 1.01  # of the time in which the nodes would finish together
_MAX_SWAPS = 64
_MAX_CANDIDATES = 32

ReadLengths = Callable[[Sequence[Any]], list[int]]
"""Returns the lengths of a batch's samples, which are indices unless the data is a stream."""


def length_reader(source: BatchSource) -> ReadLengths | None:
    """Return how to get lengths without running the dataset's own code, which may be slow or random."""
    if source.is_stream:
        return lambda samples: [_length(sample) for sample in samples]
    return _stored_lengths(source.dataset)


def _stored_lengths(dataset: Any) -> ReadLengths | None:
    if type(dataset) is Subset and (read := _stored_lengths(dataset.dataset)) is not None:
        return lambda indices: read([int(dataset.indices[index]) for index in indices])
    if type(dataset) in (list, tuple):
        return lambda indices: [_length(dataset[index]) for index in indices]
    if type(dataset) is getattr(sys.modules.get("datasets"), "Dataset", None):
        return _arrow_lengths(dataset)
    lengths = getattr(dataset, "sample_lengths", None)
    return None if lengths is None else lambda indices: [int(lengths[index]) for index in indices]


def _arrow_lengths(dataset: Any) -> ReadLengths | None:
    import pyarrow.compute  # `datasets` depends on it

    fields = dataset.data.schema
    names = [field.name for field in fields if field.name.endswith("_ids") and hasattr(field.type, "value_type")]
    if not names:
        return None
    tokens = dataset.with_format("arrow", columns=names)

    def read(indices: Sequence[Any]) -> list[int]:
        table = tokens[[int(index) for index in indices]]
        columns = [pyarrow.compute.list_value_length(table[name]).fill_null(0).to_pylist() for name in names]
        return [sum(row) for row in zip(*columns, strict=True)]

    return read


def _length(sample: Any) -> int:
    """Return the items of a sequence, or those of all fields of a sample that has several."""
    if isinstance(sample, Tensor | np.ndarray):
        return len(sample) if sample.ndim else 0
    if isinstance(sample, Mapping):
        return sum(map(_length, sample.values()))
    if isinstance(sample, tuple):
        return sum(_length(field) if not isinstance(field, int) else 1 for field in sample)
    if isinstance(sample, str):  # each node has its own folder, so absolute paths differ
        return 0 if os.path.isabs(sample) else len(sample)
    return len(sample) if isinstance(sample, list) else 0


@dataclass(frozen=True, kw_only=True)
class _ArrangedStep(StepSamples):
    """A step that is repeated with other shares starts again from the loader's order."""

    original: StepSamples

    def batch_of(self, samples: Sequence[Any]) -> int:
        return self.original.batch_of(samples)


def arrange_step(
    step: StepSamples, share: BatchShare, split: SplitBatches, read_lengths: ReadLengths | None
) -> tuple[StepSamples, list[Microbatch]]:
    """Return the step in the order that suits `share.division`, and this worker's micro-batches of it."""
    step = step.original if isinstance(step, _ArrangedStep) else step
    if share.division is None or read_lengths is None:
        return step, split(step.batches, share)
    samples = list(itertools.chain(*step.batches))
    lengths = read_lengths(samples)
    if min(lengths) == max(lengths):
        return step, split(step.batches, share)

    stops = itertools.accumulate(map(len, step.batches))
    positions = [range(stop - len(batch), stop) for batch, stop in zip(step.batches, stops, strict=True)]
    arranged = _arrange(positions, lengths, share, share.division, split)
    microbatches = []
    for microbatch in split(arranged, share):
        relative_length = fmean(lengths[position] for position in microbatch.samples) / fmean(lengths)
        own = [samples[position] for position in microbatch.samples]
        microbatches.append(replace(microbatch, samples=own, relative_length=relative_length))
    batches: list[Sequence[Any]] = [[samples[position] for position in batch] for batch in arranged]
    order = tuple(itertools.chain(*arranged))
    return _ArrangedStep(batches=batches, next_order=step.next_order, moved=order, original=step), microbatches


def _arrange(
    batches: Sequence[range], lengths: Sequence[int], share: BatchShare, division: StepDivision, split: SplitBatches
) -> list[Sequence[int]]:
    """Return the batches of positions in their new order."""
    owners = np.full(len(lengths), -1)  # Nodes with limits may leave some samples to nobody.
    for node, (start, stop) in enumerate(itertools.pairwise((0, *division.stops))):
        of_node = replace(share, start=start, stop=stop, worker=0, num_workers=1, is_whole=division.is_whole)
        for microbatch in split(batches, of_node):
            if microbatch.weight:
                owners[list(microbatch.samples)] = node

    pieces = []
    groups = []
    for index, batch in enumerate(batches):
        size = len(batch) if division.is_whole else 2 if division.moves_pairs and len(batch) % 2 == 0 else 1
        pieces += [batch[start : start + size] for start in range(0, len(batch), size)]
        groups += [0 if division.is_whole else index] * (len(batch) // size)
    order = balance_pieces(
        np.array([sum(lengths[piece.start : piece.stop]) for piece in pieces]),
        owners[[piece.start for piece in pieces]],
        np.array(groups),
        division.weights,
    )
    if division.is_whole:
        return [pieces[index] for index in order]
    moved = [position for index in order for position in pieces[index]]
    return [moved[batch.start : batch.stop] for batch in batches]


def balance_pieces(
    tokens: NDArray[np.int64], owners: NDArray[np.int64], groups: NDArray[np.int64], weights: Sequence[float]
) -> list[int]:
    """Return which piece goes to each place. The node that would finish last trades pieces for shorter ones.

    Args:
        tokens: Those of the piece that is at each place.
        owners, groups: The node of each place, or -1, and the places among which its piece may move.
        weights: The relative speeds of the nodes.

    Example:
        >>> balance_pieces(np.array([9, 8, 1, 2]), np.array([0, 0, 1, 1]), np.zeros(4, int), [1, 1])
        [3, 1, 2, 0]
    """
    order = np.arange(len(tokens))
    places = np.flatnonzero(owners >= 0)
    nodes = owners[places]
    speeds = np.maximum(weights, 1e-9)
    for _ in range(_MAX_SWAPS if len(set(nodes)) > 1 else 0):
        sizes = tokens[order[places]]
        loads = np.bincount(nodes, sizes, len(speeds))
        last = int(np.argmax(loads / speeds))
        finish = loads[last] / speeds[last]
        if finish <= _GOOD_ENOUGH * loads.sum() / sum(weights):
            break
        own = np.flatnonzero(nodes == last)
        own = own[np.argsort(-sizes[own], kind="stable")[:_MAX_CANDIDATES]]
        moved = sizes[own, None] - sizes
        finishes = np.maximum((loads[last] - moved) / speeds[last], (loads[nodes] + moved) / speeds[nodes])
        finishes[(nodes == last) | (groups[places[own], None] != groups[places])] = np.inf
        row, column = np.unravel_index(np.argmin(finishes), finishes.shape)
        if finishes[row, column] >= finish:
            break
        pair = places[[own[row], column]]
        order[pair] = order[pair[::-1]]
    return [int(index) for index in order]
