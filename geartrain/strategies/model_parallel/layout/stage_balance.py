"""Partitioning of a sequence of blocks into pipeline chunks of similar cost."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import accumulate

import numpy as np

from geartrain.common.errors import StrategyError


def balance_chunks(work: Sequence[float], count: int) -> tuple[int, ...]:
    """Split per-block costs into `count` contiguous pipeline chunks, minimizing the costliest; return their lengths.

    Of several such partitions, the most even one is returned.

    Example:
        >>> balance_chunks([1, 1, 1, 1, 3], 3)
        (2, 2, 1)
    """
    if count > len(work):
        raise StrategyError(
            f"cannot split a model of {len(work)} block(s) into {count} chunks; reduce pp or virtual_stages"
        )
    prefix = np.array([0.0, *accumulate(work)])
    # spans[start, stop] is the work of the blocks from `start` up to `stop`, or infinite if there are none.
    spans = np.where(np.tri(len(prefix), dtype=bool), np.inf, prefix - prefix[:, None])

    # largest[stop] is the least possible work of the costliest chunk, with one more chunk in each iteration.
    largest = spans[0]
    for _ in range(count - 1):
        largest = np.maximum(largest[:, None], spans).min(axis=0)

    # Among the partitions that stay within that bound, the most even one has the least sum of squares.
    squares = np.where(spans <= largest[-1] * (1 + 1e-9), spans**2, np.inf)
    best = squares[0]
    starts = []
    for _ in range(count - 1):
        totals = best[:, None] + squares
        best = totals.min(axis=0)
        starts.append((totals <= best * (1 + 1e-9)).argmax(axis=0))

    bounds = [len(work)]
    for start in reversed(starts):
        bounds.append(start[bounds[-1]])
    return tuple(np.diff([0, *reversed(bounds)]).tolist())
