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
    finite = [bandwidth for row in bandwidths for bandwidth in row if math.isfinite(bandwidth)]
    fastest = len(bandwidths) ** 2 * max(finite, default=1.0) or 1.0
    return [[bandwidth if math.isfinite(bandwidth) else fastest for bandwidth in row] for row in bandwidths]


def _order_by_recursive_min_cut(bandwidths: BandwidthMatrix, devices: tuple[int, ...]) -> tuple[int, ...]:
    pairwise = [bandwidths[a][b] for a, b in itertools.combinations(devices, 2)]
    if len(devices) <= 1 or max(pairwise) - min(pairwise) <= _REL_TOLERANCE * max(pairwise):
        return devices
    if (
        len(devices) > _MAX_DEVICES_FOR_EXHAUSTIVE_MIN_CUT
        and len(groups := _components_without_slowest_links(bandwidths, devices, min(pairwise))) > 1
    ):
        return tuple(device for group in groups for device in _order_by_recursive_min_cut(bandwidths, group))
    first, second = _min_cut(bandwidths, devices)
    left = _order_by_recursive_min_cut(bandwidths, first)
    right = _order_by_recursive_min_cut(bandwidths, second)
    joined = [(a, b) for a in (left, left[::-1]) for b in (right, right[::-1])]
    a, b = max(joined, key=lambda pair: bandwidths[pair[0][-1]][pair[1][0]])  # Ties prefer no reversal.
    return a + b


def _components_without_slowest_links(
    bandwidths: BandwidthMatrix, devices: tuple[int, ...], slowest: float
) -> list[tuple[int, ...]]:
    """Return the connected components that remain after removing the slowest links."""
    groups = list[tuple[int, ...]]()
    remaining = list(devices)
    while remaining:
        component = set[int]()
        frontier = {remaining[0]}
        while frontier:
            component |= frontier
            frontier = {
                b
                for b in remaining
                if b not in component and any(bandwidths[a][b] > slowest * (1 + _REL_TOLERANCE) for a in frontier)
            }
        groups.append(tuple(device for device in remaining if device in component))
        remaining = [device for device in remaining if device not in component]
    return groups


def _min_cut(bandwidths: BandwidthMatrix, devices: tuple[int, ...]) -> tuple[tuple[int, ...], tuple[int, ...]]:
    """Split `devices` into two sorted groups with the least total bandwidth between them, lowest device first."""
    if len(devices) > _MAX_DEVICES_FOR_EXHAUSTIVE_MIN_CUT:
        import networkx  # takes half a second, and few clusters are that large

        graph = networkx.Graph()
        graph.add_weighted_edges_from((a, b, bandwidths[a][b]) for a, b in itertools.combinations(devices, 2))
        _, sides = networkx.stoer_wagner(graph)
        first, second = sorted(tuple(sorted(side)) for side in sides)
        return first, second
    rest = devices[1:]
    cuts = []
    for size in range(len(rest)):
        for others in itertools.combinations(rest, size):
            first = (devices[0], *others)
            second = tuple(device for device in devices if device not in first)
            cuts.append((sum(bandwidths[a][b] for a in first for b in second), first, second))
    min_weight = min(weight for weight, _, _ in cuts)
    equal = [(first, second) for weight, first, second in cuts if weight <= min_weight * (1 + _REL_TOLERANCE)]
    return min(equal, key=lambda sides: (abs(len(sides[0]) - len(sides[1])), sides))
