"""When a strategy offloads its state to host memory, and the buckets in which that state visits the device.

The plan depends only on the shapes, so nodes with different devices agree on it, and predictions need no PyTorch.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

Shape = tuple[int, ...]

MAX_RESIDENT_NUMEL = 2**22
"""A model with at most this many trained parameters keeps its state on the device, where a copy takes 16 MiB."""

_BUCKETS_PER_MODEL = 14  # A codec needs up to 25 bytes per value of a bucket, which is below 2 per parameter.
_MAX_BUCKET_NUMEL = 2**25  # Larger messages would not use a link any better.


def offload_bucket_numel(num_parameters: int) -> int | None:
    """Return the largest number of values in a bucket, or None if the model is too small to gain from offloading."""
    if num_parameters <= MAX_RESIDENT_NUMEL:
        return None
    smallest = MAX_RESIDENT_NUMEL // 4  # Smaller buckets would save little memory, and each costs a message per peer.
    return min(max(math.ceil(num_parameters / _BUCKETS_PER_MODEL), smallest), _MAX_BUCKET_NUMEL)


def split_into_buckets(shapes: Sequence[Shape], bucket_numel: int) -> list[tuple[Shape, ...]]:
    """Cut concatenated tensors into consecutive buckets of at most `bucket_numel` values, and return their shapes.

    Only a tensor that is larger than a bucket is split, if possible between its rows.

    Example:
        >>> split_into_buckets([(2,), (5, 4), (3,)], 10)
        [((2,), (2, 4)), ((2, 4),), ((1, 4), (3,))]
    """
    buckets: list[list[Shape]] = []
    room = 0
    for shape in shapes:
        numel = math.prod(shape)
        if numel == 0:
            continue
        if numel <= bucket_numel:
            if numel > room:
                buckets.append([])
                room = bucket_numel
            buckets[-1].append(shape)
            room -= numel
            continue

        row_shape = shape[1:] if math.prod(shape[1:]) <= bucket_numel else ()
        row_numel = math.prod(row_shape)
        while numel:
            if row_numel > room:
                buckets.append([])
                room = bucket_numel
            rows = min(room, numel) // row_numel
            buckets[-1].append((rows, *row_shape))
            room -= rows * row_numel
            numel -= rows * row_numel
    return [tuple(bucket) for bucket in buckets]
