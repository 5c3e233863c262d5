"""The division of a flat model into shards, which training and predictions share."""

from __future__ import annotations

import itertools
from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from typing import Literal

from geartrain.core.splits import even_split_offsets

PartitionMode = Literal["even", "tensors"]


def assign_tensors_to_shards(num_tensors: int, num_shards: int) -> list[list[int]]:
    """Assign tensor indices to shards round-robin, in registration order."""
    return [list(range(shard, num_tensors, num_shards)) for shard in range(num_shards)]


def shard_sizes(numels: Sequence[int], num_shards: int, mode: PartitionMode) -> list[int]:
    """Return the element count of each shard, given the element count of each tensor."""
    if mode == "tensors":
        sizes = []
        for indices in assign_tensors_to_shards(len(numels), num_shards):
            sizes.append(sum(numels[index] for index in indices))
        return sizes
    offsets = even_split_offsets(sum(numels), num_shards)
    return [end - begin for begin, end in itertools.pairwise(offsets)]


def tensor_indices_per_shard(numels: Sequence[int], sizes: Sequence[int]) -> list[range]:
    """Return the indices of the tensors that overlap each consecutive shard of `sizes` elements."""
    tensor_offsets = list(itertools.accumulate(numels, initial=0))
    shard_offsets = itertools.accumulate(sizes, initial=0)
    indices = []
    for begin, end in itertools.pairwise(shard_offsets):
        if begin == end:
            indices.append(range(0))
        else:
            first = bisect_right(tensor_offsets, begin) - 1
            indices.append(range(first, bisect_left(tensor_offsets, end)))
    return indices
