"""Cost model of embedding lookups with a cache.

    N look-ups of E rows, of which X fit into the cache; row i is looked up with probability p_i

    touched   = sum_i 1 - (1 - p_i)^N                          rows that are looked up at all
    misses    = touched                                        if touched <= X
                X + (N - X) (1 - sum_{i <= X} p_i)             else: the X rows looked up most stay
    hit rate  = 1 - misses / N
    time      = f max(bytes from memory / memory rate, bytes from cache / cache rate)

For p_i = 1 / E these are the source's formulas. Here p_i is proportional to i^-skew (Zipf's law). Sums are taken over
bins of rows whose indices differ by less than 5 %.

Source: the analytical model in the code of Lin et al., Towards Universal Performance Modeling (arXiv 2404.12674), and
of their earlier paper (arXiv 2201.07821). It counts 90 % of the cache, moves rows in 32-byte sectors, and penalizes
narrow rows by f. Zipf's law replaces their histograms, which would require the data.
"""

from __future__ import annotations

import math
from functools import lru_cache

from geartrain.common.errors import ConfigurationError
from geartrain.common.op_cost import EmbeddingLookup

_ELEMENT_BYTES = 4
_SECTOR_BYTES = 32
_USABLE_CACHE_FRACTION = 0.9
_NUM_UNBINNED_ROWS = 1000  # the most popular rows get one bin each


def cache_hit_rate(lookup: EmbeddingLookup, lookups: float, cache_rows: float) -> float:
    """Return the fraction of `lookups` lookups that hit a cache of `cache_rows` rows."""
    _validate_embedding_lookup(lookup)
    if lookups <= 0:
        return 0.0
    capacity = min(max(cache_rows, 0.0), lookup.rows, lookups)
    bins = _bin_rows_by_access_probability(lookup.rows, lookup.skew)
    touched = sum(count * _row_access_probability(p, lookups) for count, p in bins)
    if touched <= capacity:
        misses = touched
    else:
        misses = capacity + (lookups - capacity) * (1.0 - _hottest_rows_hit_probability(bins, capacity))
    return min(max(1.0 - misses / lookups, 0.0), 1.0)


def lookup_seconds(
    lookup: EmbeddingLookup, samples: float, *, cache: int, cache_rate: float, memory_rate: float, rest: float = 0.0
) -> float:
    """Return the time of the embedding lookups for `samples` samples, assuming 4-byte elements.

    Args:
        cache: Cache size in bytes.
        cache_rate, memory_rate: Bandwidths in bytes per second.
        rest: Additional bytes moved: indices and outputs.
    """
    lookups = samples * lookup.per_sample
    hits = cache_hit_rate(lookup, lookups, _USABLE_CACHE_FRACTION * cache / (_ELEMENT_BYTES * lookup.width))
    rows = lookups * _SECTOR_BYTES * math.ceil(_ELEMENT_BYTES * lookup.width / _SECTOR_BYTES)
    narrow_row_penalty = 1.0
    if lookup.width <= 32:
        narrow_row_penalty = 1.55
    elif lookup.width <= 64:
        narrow_row_penalty = 1.1
    return narrow_row_penalty * max((rest + (1.0 - hits) * rows) / memory_rate, hits * rows / cache_rate)


def _validate_embedding_lookup(lookup: EmbeddingLookup) -> None:
    if lookup.rows < 1 or lookup.width < 1 or lookup.skew < 0:
        raise ConfigurationError(
            f"an embedding table needs at least one row and one column, and a non-negative skew, got {lookup}"
        )


def _row_access_probability(p: float, lookups: float) -> float:
    """Return the probability that a row is looked up at least once."""
    return 1.0 if p >= 1.0 else -math.expm1(lookups * math.log1p(-p))


@lru_cache(maxsize=256)
def _bin_rows_by_access_probability(rows: int, skew: float) -> tuple[tuple[int, float], ...]:
    """Bin an embedding table's rows by Zipf access probability, as `(row count, probability per row)`, highest
    first.
    """
    if skew == 0.0:
        return ((rows, 1.0 / rows),)
    bins: list[tuple[int, float]] = []
    first = 1
    while first <= rows:
        last = first if first <= _NUM_UNBINNED_ROWS else min(rows, int(first * 1.05))
        bins.append((last - first + 1, math.sqrt(first * last) ** -skew))
        first = last + 1
    total = sum(count * weight for count, weight in bins)
    return tuple((count, weight / total) for count, weight in bins)


def _hottest_rows_hit_probability(bins: tuple[tuple[int, float], ...], rows: float) -> float:
    """Return the probability that a lookup hits one of the `rows` most accessed rows of an embedding table."""
    share = 0.0
    left = rows
    for count, p in bins:
        taken = min(count, left)
        share = share + taken * p
        left = left - taken
        if left <= 0:
            break
    return min(share, 1.0)
