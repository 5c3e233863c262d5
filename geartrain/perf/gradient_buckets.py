"""The assignment of gradients to buckets, which training and predictions share."""

from __future__ import annotations

from collections.abc import Hashable, Sequence

DEFAULT_BUCKET_SIZE = 25 * 2**20
"""Bytes at which a gradient bucket is closed, as in PyTorch's DDP."""


def assign_buckets(sizes: Sequence[int], keys: Sequence[Hashable], limit: int | None) -> list[list[int]]:
    """Assign tensors to buckets in reverse order, the order in which backward produces gradients.

    As in DDP, a bucket is closed once it holds at least `limit` bytes; a hard cap would leave a small bucket after
    every large tensor. Unlike in DDP, the first bucket is not smaller than the others.

    Args:
        sizes: Size of each tensor in bytes.
        keys: Tensors with different keys (dtype and device) never share a bucket.
        limit: Bucket size in bytes, or None for no limit.

    Returns:
        The tensor indices of each bucket, with buckets in order of creation.
    """
    buckets: list[list[int]] = []
    current: dict[Hashable, tuple[list[int], int]] = {}
    for index in reversed(range(len(sizes))):
        bucket, bucket_bytes = current.get(keys[index], ([], 0))
        if not bucket:
            buckets.append(bucket)
        bucket.append(index)
        bucket_bytes += sizes[index]
        current[keys[index]] = ([], 0) if limit is not None and bucket_bytes >= limit else (bucket, bucket_bytes)
    return buckets
