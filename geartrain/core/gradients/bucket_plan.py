"""The assignment of gradients to buckets, which training and predictions share."""

from __future__ import annotations

from collections.abc import Hashable, Sequence

DEFAULT_BUCKET_SIZE = 25 * 2**20
"""Bytes at which a gradient bucket is closed, as in PyTorch's DDP."""


def assign_buckets(
    sizes: Sequence[int], keys: Sequence[Hashable], limit: int | None, max_size: int | None = None
) -> list[list[int]]:
    """Assign tensors to buckets in reverse order, the order in which backward produces gradients.

    As in DDP, a bucket is closed once it holds at least `limit` bytes; a hard cap would leave a small bucket after
    every large tensor. Unlike in DDP, the first bucket is not smaller than the others.

    Args:
        sizes: Size of each tensor in bytes.
        keys: Tensors with different keys (dtype and device) never share a bucket.
        limit: Bucket size in bytes, or None for no limit.
        max_size: A hard cap in bytes, which only a bucket of one tensor may exceed.

    Returns:
        The tensor indices of each bucket, with buckets in order of creation.
    """
    buckets: list[list[int]] = []
    current: dict[Hashable, tuple[list[int], int]] = {}
    for index in reversed(range(len(sizes))):
        bucket, bucket_bytes = current.get(keys[index], ([], 0))
        if max_size is not None and bucket_bytes + sizes[index] > max_size:
            bucket = []
            bucket_bytes = 0
        if not bucket:
            buckets.append(bucket)
        bucket.append(index)
        bucket_bytes += sizes[index]
        current[keys[index]] = ([], 0) if limit is not None and bucket_bytes >= limit else (bucket, bucket_bytes)
    return buckets


def group_consecutive_by_size(
    sizes: Sequence[int], keys: Sequence[Hashable], *, threshold: int | None = None, count: int | None = None
) -> list[list[int]]:
    """Greedily group consecutive items and return the indices in each group.

    A group takes the next item while `size(group) + size(next) < threshold` and it has fewer than `count` items. An
    item larger than the threshold forms its own group.

    Args:
        sizes: Size of each item in bytes.
        keys: Items with different keys never share a group.
        threshold: Size limit in bytes, or None for no limit.
        count: Maximum items per group, or None for no limit.

    Example:
        >>> group_consecutive_by_size([4, 4, 4, 20, 4], "aaaaa", threshold=10)
        [[0, 1], [2], [3], [4]]
    """
    groups: list[list[int]] = []
    group_bytes = 0
    for index, size in enumerate(sizes):
        current = groups[-1] if groups else []
        fits_size = threshold is None or group_bytes + size < threshold
        fits_count = count is None or len(current) < count
        if current and fits_size and fits_count and keys[index] == keys[current[-1]]:
            current.append(index)
            group_bytes += size
        else:
            groups.append([index])
            group_bytes = size
    return groups
