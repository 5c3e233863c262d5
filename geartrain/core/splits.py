"""Splits batches among workers and micro-batches, and ranges into shards.

Training and the cost models use the same functions. This module does not import PyTorch.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterator, Sequence

DEFAULT_BATCH_PER_WORKER = 32
"""Default local batch size. The default global batch is this times the run's own worker count."""

MAX_LOCAL_BATCH = 1024
"""Largest per-device batch size that is tried."""

_MAX_LISTED_SHARES = 8

DataShardFn = Callable[[int, int], tuple[int, int]]
"""Function from `(rank, num_workers)` to `(shard index, num_shards)`; see `Strategy.data_shard`."""


def share_ranges(shares: Sequence[int]) -> list[range]:
    """Return the positions of each share within the global batch.

    Example:
        >>> share_ranges([3, 0, 2])
        [range(0, 3), range(3, 3), range(3, 5)]
    """
    ranges = []
    start = 0
    for share in shares:
        ranges.append(range(start, start + share))
        start += share
    return ranges


def split_into_microbatches(share: int, count: int) -> list[int]:
    """Return the sizes of `count` near-equal micro-batches."""
    return [even_split_size(share, count, index) for index in range(count)]


def one_data_shard_per_rank(rank: int, num_workers: int) -> tuple[int, int]:
    """Assign each worker its own data shard."""
    return rank, num_workers


def candidate_batch_sizes() -> Iterator[int]:
    """Yield 1, 2, 3, 4, 6, 8, 12, 16, ...: powers of two and their midpoints."""
    power = 1
    while power <= MAX_LOCAL_BATCH:
        yield power
        if 1 < power < MAX_LOCAL_BATCH:
            yield power * 3 // 2
        power *= 2


def even_split_size(batch: int, num_shards: int, index: int) -> int:
    """Return the size of shard `index`. The first `batch % num_shards` shards get one extra sample."""
    return batch // num_shards + (index < batch % num_shards)


def microbatch_sizes(local_batch_sizes: Sequence[int], count: int) -> list[tuple[int, list[int]]]:
    """Split each local batch into `count` micro-batches.

    Return `(repetitions, micro-batch size per shard)` for each run of equal accumulation steps, in order. A shard
    with fewer than `count` samples has none in the first steps.

    Example:
        >>> microbatch_sizes([10, 9], 4)
        [(1, [3, 3]), (1, [3, 2]), (2, [2, 2])]
        >>> microbatch_sizes([4, 1], 4)
        [(3, [1, 0]), (1, [1, 1])]
    """
    parts_by_size = {}
    for size in set(local_batch_sizes):
        parts = split_into_microbatches(size, count)
        parts_by_size[size] = parts if size >= count else parts[::-1]
    size_counts = Counter(zip(*(parts_by_size[size] for size in local_batch_sizes), strict=True))
    return [(times, list(samples)) for samples, times in size_counts.items()]


def split_proportionally(batch: int, speeds: Sequence[float]) -> list[int]:
    """Split `batch` in proportion to `speeds` by largest remainder, with at least one sample each.

    Example:
        >>> split_proportionally(10, [1.0, 2.0, 1.0])
        [3, 5, 2]
    """
    exact = [batch * speed / sum(speeds) for speed in speeds]
    sizes = [int(part) for part in exact]
    by_remainder = sorted(range(len(speeds)), key=lambda worker: (sizes[worker] - exact[worker], worker))
    for worker in by_remainder[: batch - sum(sizes)]:
        sizes[worker] += 1
    while 0 in sizes:
        sizes[sizes.index(max(sizes))] -= 1
        sizes[sizes.index(0)] += 1
    return sizes


def split_global_batch(
    batch: int,
    nodes: Sequence[int],
    speeds: Sequence[float] | None = None,
    shard: DataShardFn = one_data_shard_per_rank,
) -> list[int]:
    """Return the local batch size of each data-parallel replica, whose speed is that of its slowest worker.

    Args:
        nodes: Node index of each worker.
        speeds: Speed of each node, or None to split evenly.
        shard: Function that assigns workers to data shards.
    """
    _, num_shards = shard(0, len(nodes))
    if speeds is None:
        size, num_larger = divmod(batch, num_shards)
        return [size + 1] * num_larger + [size] * (num_shards - num_larger)
    slowest = [math.inf] * num_shards
    for rank, node in enumerate(nodes):
        index, _ = shard(rank, len(nodes))
        slowest[index] = min(slowest[index], speeds[node])
    return split_proportionally(batch, slowest)


def describe_batch_split(sizes: Sequence[int]) -> str:
    """Return a note on the local batch sizes. Of many, it gives the range.

    Example:
        >>> describe_batch_split([10, 6])
        'the batch is split by speed into 10 + 6 samples'
    """
    if len(sizes) > _MAX_LISTED_SHARES:
        return f"the batch is split by speed into {len(sizes)} shares of {min(sizes)} to {max(sizes)} samples"
    return f"the batch is split by speed into {' + '.join(map(str, sizes))} samples"


def even_split_offsets(numel: int, count: int) -> tuple[int, ...]:
    """Return offsets that split `numel` elements into `count` chunks; the first `numel % count` get one extra."""
    size, remainder = divmod(numel, count)
    return tuple(part * size + min(part, remainder) for part in range(count + 1))


def shard_range(total: int, num_shards: int, index: int) -> range:
    """Return contiguous shard `index` of `range(total)`. The first shards take the remainder."""
    size, extra = divmod(total, num_shards)
    start = index * size + min(index, extra)
    if index < extra:
        size += 1
    return range(start, start + size)
