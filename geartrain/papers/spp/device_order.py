"""Orders devices by recursive minimum cuts so that adjacent ones have fast links (from the SPP paper).

    order(U) = U                                  if |U| <= 1 or all links within U are equally fast
    (U1, U2) = minimum cut of the graph on U      weights: bytes per second between two devices
    order(U) = order(U1) ++ order(U2)             each possibly reversed, to join them by a fast link

Stages on contiguous ranges of this order cross slow boundaries as rarely as possible. Tie-breaking is chosen here: the
side with the lowest device comes first, the most balanced of equal cuts wins, and equally fast devices keep their
order.

Source: Luo et al., 2022, arXiv 2204.10562, as recalled.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Sequence

import numpy as np

_MAX_DEVICES_FOR_EXHAUSTIVE_MIN_CUT = 10
"""Largest device count for which all two-way splits (511) are tried to find the most balanced minimum cut."""

_REL_TOLERANCE = 1e-9
"""Relative difference below which two bandwidths count as equal."""

BandwidthMatrix = Sequence[Sequence[float]]
"""Symmetric matrix of bytes per second between devices, infinite if no link limits a pair."""


def min_cut_order(bandwidths: BandwidthMatrix) -> tuple[int, ...]:
    """Return the devices in an order that crosses slow links as rarely as possible.

    >>> min_cut_order([[0, 1, 9, 1], [1, 0, 1, 9], [9, 1, 0, 1], [1, 9, 1, 0]])
    (0, 2, 1, 3)
    """
    return _order_by_recursive_min_cut(_cap_infinite_bandwidths(bandwidths), tuple(range(len(bandwidths))))


def _cap_infinite_bandwidths(bandwidths: BandwidthMatrix) -> list[list[float]]:
    """Replace infinite bandwidths with a value above the sum of all finite ones."""
    finite = [value for value in itertools.chain.from_iterable(bandwidths) if math.isfinite(value)]
    cap = len(bandwidths) ** 2 * max(finite, default=1.0)
    if cap == 0:
        cap = 1.0
    capped = []
    for row in bandwidths:
        capped.append([value if math.isfinite(value) else cap for value in row])
    return capped


def _order_by_recursive_min_cut(bandwidths: BandwidthMatrix, devices: tuple[int, ...]) -> tuple[int, ...]:
    pairwise = [bandwidths[a][b] for a, b in itertools.combinations(devices, 2)]
    if len(devices) <= 1 or max(pairwise) - min(pairwise) <= _REL_TOLERANCE * max(pairwise):
        return devices
    if len(devices) > _MAX_DEVICES_FOR_EXHAUSTIVE_MIN_CUT:
        # The slowest links usually separate whole nodes or racks, which is cheaper to find than a minimum cut.
        groups = _components_without_slowest_links(bandwidths, devices, min(pairwise))
        if len(groups) > 1:
            order: list[int] = []
            for group in groups:
                order += _order_by_recursive_min_cut(bandwidths, group)
            return tuple(order)

    first, second = _min_cut(bandwidths, devices)
    left = _order_by_recursive_min_cut(bandwidths, first)
    right = _order_by_recursive_min_cut(bandwidths, second)
    # Reverse either side if a faster link then joins them. Ties prefer no reversal.
    orders = [left + right, left + right[::-1], left[::-1] + right, left[::-1] + right[::-1]]
    joint = len(left)
    return max(orders, key=lambda order: bandwidths[order[joint - 1]][order[joint]])


def _components_without_slowest_links(
    bandwidths: BandwidthMatrix, devices: tuple[int, ...], slowest: float
) -> list[tuple[int, ...]]:
    """Return the connected components that remain after removing the slowest links."""
    from scipy.sparse.csgraph import connected_components  # slow to import

    is_faster = np.asarray(bandwidths)[np.ix_(devices, devices)] > slowest * (1 + _REL_TOLERANCE)
    count, labels = connected_components(is_faster, directed=False)
    return [tuple(itertools.compress(devices, labels == label)) for label in range(count)]


def _min_cut(bandwidths: BandwidthMatrix, devices: tuple[int, ...]) -> tuple[tuple[int, ...], tuple[int, ...]]:
    """Split `devices` into two sorted groups with the least total bandwidth between them, lowest device first."""
    if len(devices) > _MAX_DEVICES_FOR_EXHAUSTIVE_MIN_CUT:
        import networkx  # takes half a second, and few clusters are that large

        graph = networkx.Graph()
        graph.add_weighted_edges_from((a, b, bandwidths[a][b]) for a, b in itertools.combinations(devices, 2))
        _, sides = networkx.stoer_wagner(graph)
        first, second = sorted(tuple(sorted(side)) for side in sides)
        return first, second

    rest = devices[1:]  # the first side always holds the lowest device, so that no cut is tried twice
    weights = {}
    for size in range(len(rest)):
        for others in itertools.combinations(rest, size):
            first = (devices[0], *others)
            second = tuple(device for device in devices if device not in first)
            weights[first, second] = sum(bandwidths[a][b] for a, b in itertools.product(first, second))
    limit = min(weights.values()) * (1 + _REL_TOLERANCE)
    minimum_cuts = [sides for sides, weight in weights.items() if weight <= limit]
    return min(minimum_cuts, key=lambda sides: (abs(len(sides[0]) - len(sides[1])), sides))
