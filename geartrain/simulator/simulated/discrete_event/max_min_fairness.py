"""Divides link bandwidth among network flows with max-min fairness, in pure Python or with NumPy.

    sum_f weight[f, l] * rate[f] <= capacity[l]                     for every link l
    rate[f] = max over flows of l, on some full link l of f         for every flow f (its bottleneck)

All rates rise together; where a link is full, its flows stop. The level of a link is the rate at which it will be full.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

import numpy as np
from numpy.typing import NDArray


class RoutedFlow(Protocol):
    """A network flow, described by the links it uses and its weight on each."""

    @property
    def links(self) -> Sequence[int]:
        """IDs of the links that the flow uses; non-empty and without duplicates."""

    @property
    def weights(self) -> Sequence[float]:
        """The bytes that the flow puts on each of its links, divided by the bytes on its busiest link."""


def fair_rates(group: Sequence[RoutedFlow], capacities: Sequence[float]) -> list[float]:
    """Return max-min fair rates in bytes/s by repeatedly freezing the flows of the bottleneck link.

    This pure Python version is meant for a small number of flows.
    """
    if len(group) == 1:
        only_flow = group[0]
        return [
            min([capacities[link] / weight for link, weight in zip(only_flow.links, only_flow.weights, strict=True)])
        ]
    unassigned: dict[int, dict[int, float]] = {}  # link -> flow without a rate -> its weight there
    for index, flow in enumerate(group):
        for link, weight in zip(flow.links, flow.weights, strict=True):
            unassigned.setdefault(link, {})[index] = weight
    capacity_left = {link: capacities[link] for link in unassigned}
    levels = {link: capacity_left[link] / sum(users.values()) for link, users in unassigned.items()}
    rates = [0.0] * len(group)
    while levels:
        tightest = min(levels, key=levels.__getitem__)
        level = levels[tightest]
        changed: dict[int, None] = {}
        for index in list(unassigned[tightest]):
            rates[index] = level
            for link in group[index].links:
                capacity_left[link] -= unassigned[link].pop(index) * level
                changed[link] = None
        for link in changed:
            if unassigned[link]:
                # Levels never fall; where rounding would have it so, the last one stands, and no rate becomes zero.
                levels[link] = max(level, capacity_left[link] / sum(unassigned[link].values()))
            else:
                del levels[link]
    return rates


def fair_rates_vectorized(
    links: NDArray[np.intp], weights: NDArray[np.float64], counts: NDArray[np.intp], capacities: NDArray[np.float64]
) -> NDArray[np.float64]:
    """Return the max-min fair rates of many flows in bytes/s, as an array of shape (flows,).

    Args:
        links: link id of each (flow, link) pair, those of a flow together. Shape (pairs,).
        weights: weight of each pair. Shape (pairs,).
        counts: number of pairs of each flow, at least 1. Shape (flows,).
        capacities: bytes per second. Shape (links,).
    """
    if not len(counts):
        return np.empty(0)
    # Links with a single user only bound that flow; leaving them out of the rounds halves the work.
    starts = np.cumsum(counts) - counts
    num_users = np.bincount(links, minlength=len(capacities))
    shared = num_users > 1
    keep = shared[links]
    bounds = np.minimum.reduceat(np.where(keep, np.inf, capacities[links] / weights), starts)
    counts = np.add.reduceat(keep, starts, dtype=np.intp)
    rates = bounds.copy()
    unassigned = np.flatnonzero(counts)
    renumbered = (np.cumsum(shared) - 1)[links[keep]]
    rates[unassigned] = _progressive_filling(
        renumbered, weights[keep], counts[unassigned], capacities[shared], bounds[unassigned]
    )
    return rates


def _progressive_filling(
    links: NDArray[np.intp],
    weights: NDArray[np.float64],
    counts: NDArray[np.intp],
    capacities: NDArray[np.float64],
    bounds: NDArray[np.float64],
) -> NDArray[np.float64]:
    """Return max-min fair bandwidth shares for network transfers that each have a maximum rate.

    In each round, every link that is the bottleneck of all its flows freezes them.
    """
    num_links = len(capacities)
    rates = np.zeros(len(counts))
    unassigned = np.arange(len(counts))
    level = np.zeros(num_links)
    while len(unassigned):
        starts = np.cumsum(counts) - counts
        demand = np.bincount(links, weights, minlength=num_links)
        # As in the plain version, the level of a link never falls.
        np.maximum(level, np.divide(capacities, demand, where=demand > 0, out=np.zeros(num_links)), out=level)
        link_level = level[links]
        flow_level = np.minimum(np.minimum.reduceat(link_level, starts), bounds)
        tight = link_level == np.repeat(flow_level, counts)
        full = np.ones(num_links, dtype=np.bool_)
        full[links[~tight]] = False
        frozen = np.logical_or.reduceat(tight & full[links], starts) | (bounds == flow_level)
        rates[unassigned[frozen]] = flow_level[frozen]
        remaining_pairs = ~np.repeat(frozen, counts)
        spent = weights[~remaining_pairs] * np.repeat(flow_level[frozen], counts[frozen])
        capacities = capacities - np.bincount(links[~remaining_pairs], spent, minlength=num_links)
        links = links[remaining_pairs]
        weights = weights[remaining_pairs]
        counts = counts[~frozen]
        bounds = bounds[~frozen]
        unassigned = unassigned[~frozen]
    return rates
