"""Fit the simplest topology that explains the measured point-to-point latencies and bandwidths.

    star      one link type if all pairs match; otherwise per-node links, if they explain every pair:
                  rate(a, b)    = min(up_a, down_b)           up_a = max_b rate(a, b), down_b = max_a rate(a, b)
                  latency(a, b) = (latency_a + latency_b) / 2
    matrix    a separate link for every pair

Values match if they are within a relative tolerance of the median. With several ranks per node, intra-node and
inter-node links are fitted separately, provided each set matches.

Limits: pairs are measured one at a time, so neither topology captures bottlenecks shared by concurrent messages, such
as a leaf switch's uplink or one node's memory. The measured collectives reveal those.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass

import numpy as np

from geartrain.simulator.calibration.p2p_benchmark import MeasuredLink, RankPair
from geartrain.simulator.cluster.overrides import LinkOverride
from geartrain.simulator.cluster.spec import LinkSpec, Matrix, Star

FloatRoundingFn = Callable[[float], float]


@dataclass(frozen=True)
class LinkFitTolerance:
    """Maximum relative deviation from the median at which links count as identical."""

    bandwidth: float
    latency: float

    def describe(self) -> str:
        """Format the bandwidth and latency tolerances for a report."""
        if self.bandwidth < 0.001:
            return f"within {self.bandwidth:.0e} and {self.latency:.0e} of the median"
        return f"within {self.bandwidth:.0%} and {self.latency:.0%} of the median"


VIRTUAL_CLOCK_TOLERANCE = LinkFitTolerance(1e-6, 1e-6)
MIN_TOLERANCE = LinkFitTolerance(0.05, 0.25)
"""Measured links that differ by less than these fractions always count as identical (a heuristic)."""
MAX_TOLERANCE = LinkFitTolerance(0.25, 1.0)
"""Cap on the relative difference at which links count as identical on a noisy node (a heuristic)."""
INFINITE_TOLERANCE = LinkFitTolerance(math.inf, math.inf)
"""Treats all measured links as identical. Used on loopback, where their differences are only noise."""


def tolerance_from_noise(links: Mapping[RankPair, MeasuredLink], exact: bool) -> LinkFitTolerance:
    """Return how much measured links may differ and still count as identical.

    This is the median relative noise of repeated timings, clamped between `MIN_TOLERANCE` and `MAX_TOLERANCE`. If times
    are deterministic (`exact`), it is `VIRTUAL_CLOCK_TOLERANCE`.
    """
    if exact:
        return VIRTUAL_CLOCK_TOLERANCE
    rate = statistics.median(link.bandwidth_spread for link in links.values())
    latency = statistics.median(link.latency_spread for link in links.values())
    return LinkFitTolerance(
        min(max(MIN_TOLERANCE.bandwidth, rate), MAX_TOLERANCE.bandwidth),
        min(max(MIN_TOLERANCE.latency, latency), MAX_TOLERANCE.latency),
    )


@dataclass(frozen=True)
class TopologyFit:
    """A topology fitted to point-to-point measurements.

    Attributes:
        topology, link_overrides: The fitted network, and the links that differ from its default.
        homogeneous: Whether all nodes are identical, so that the cluster can have any number of them.
        devices_per_node: Ranks per node.
        residual: Largest relative (bandwidth, latency) error over rank pairs, or over the medians of node pairs.
    """

    topology: Star | Matrix
    link_overrides: tuple[LinkOverride, ...] = ()
    homogeneous: bool = False
    devices_per_node: int = 1
    residual: tuple[float, float] = (0.0, 0.0)


@dataclass(frozen=True)
class _StarTopologyFit:
    link: LinkSpec
    overrides: tuple[LinkOverride, ...]
    residual: tuple[float, float]


def fit_single_device_nodes(
    links: Mapping[RankPair, MeasuredLink], num_ranks: int, tolerance: LinkFitTolerance, round_fn: FloatRoundingFn
) -> TopologyFit | None:
    """Fit a star topology, or else a link per pair, to the measured links of a cluster with one rank per node.

    Returns None if no star fits and some rank pairs were not measured.
    """
    star = _fit_star_topology(links, num_ranks, tolerance, round_fn)
    if star is not None:
        return TopologyFit(Star(link=star.link), star.overrides, not star.overrides, residual=star.residual)
    if len(links) < num_ranks * (num_ranks - 1):
        return None
    ranks = range(num_ranks)
    rate = tuple(tuple(None if a == b else round_fn(links[a, b].bandwidth) for b in ranks) for a in ranks)
    latency = tuple(tuple(None if a == b else round_fn(links[a, b].latency) for b in ranks) for a in ranks)
    return TopologyFit(Matrix(bandwidth=rate, latency=latency))


def fit_multi_device_nodes(
    links: Mapping[RankPair, MeasuredLink],
    nodes: tuple[int, ...],
    tolerance: LinkFitTolerance,
    round_fn: FloatRoundingFn,
    shares_link: Callable[[], bool],
) -> TopologyFit | None:
    """Fit a single-switch network plus intra-node links to measurements of nodes with several ranks each.

    Returns None if that topology does not explain the measurements.

    Args:
        nodes: Node index of each rank.
        shares_link: Measures whether two ranks of a node share its uplink. Called only if everything else fits.
    """
    machines = tuple(dict.fromkeys(nodes))
    per_node = len(nodes) // len(machines)
    expected_nodes = tuple(machine for machine in machines for _ in range(per_node))
    if len(machines) < 2 or per_node < 2 or nodes != expected_nodes:
        return None
    intra_node = {pair: link for pair, link in links.items() if nodes[pair[0]] == nodes[pair[1]]}
    inner = _fit_uniform_link(intra_node.values(), tolerance, round_fn)
    inter_node: dict[RankPair, list[MeasuredLink]] = {}
    for (a, b), link in links.items():
        if nodes[a] != nodes[b]:
            inter_node.setdefault((machines.index(nodes[a]), machines.index(nodes[b])), []).append(link)
    outer = {
        pair: _median_link(group) for pair, group in inter_node.items() if _fit_uniform_link(group, tolerance, round_fn)
    }
    if inner is None or len(outer) < len(inter_node):
        return None
    star = _fit_star_topology(outer, len(machines), tolerance, round_fn)
    if star is None:
        return None
    topology = Star(link=star.link, link_per="node" if shares_link() else "device", intra_node=inner)
    return TopologyFit(topology, star.overrides, not star.overrides, per_node, star.residual)


def _median_link(links: Iterable[MeasuredLink]) -> MeasuredLink:
    measured = list(links)
    return MeasuredLink(
        statistics.median(link.latency for link in measured), statistics.median(link.bandwidth for link in measured)
    )


def _is_close(value: float, median: float, tolerance: float) -> bool:
    return abs(value - median) <= tolerance * median


def _fit_uniform_link(
    links: Iterable[MeasuredLink], tolerance: LinkFitTolerance, round_fn: FloatRoundingFn
) -> LinkSpec | None:
    """Return a link with the median bandwidth and latency, or None if any link deviates beyond `tolerance`."""
    measured = list(links)
    median = _median_link(measured)
    if all(
        _is_close(link.bandwidth, median.bandwidth, tolerance.bandwidth)
        and _is_close(link.latency, median.latency, tolerance.latency)
        for link in measured
    ):
        return LinkSpec(bandwidth=round_fn(median.bandwidth), latency=round_fn(median.latency))
    return None


def _fit_star_topology(
    links: Mapping[RankPair, MeasuredLink], num_nodes: int, tolerance: LinkFitTolerance, round_fn: FloatRoundingFn
) -> _StarTopologyFit | None:
    default_link = _fit_uniform_link(links.values(), tolerance, round_fn)
    if default_link is not None:
        median = {"up": default_link.bandwidth, "down": default_link.bandwidth, "latency": default_link.latency}
        return _StarTopologyFit(default_link, (), _max_relative_errors(links, [median] * num_nodes))
    latencies = _fit_latencies(links, num_nodes)
    ups = [
        max((link.bandwidth for (a, _), link in links.items() if a == node), default=0.0) for node in range(num_nodes)
    ]
    downs = [
        max((link.bandwidth for (_, b), link in links.items() if b == node), default=0.0) for node in range(num_nodes)
    ]
    if min(*ups, *downs) <= 0:
        return None
    default_link = LinkSpec(
        bandwidth=round_fn(statistics.median_high([*ups, *downs])), latency=round_fn(statistics.median(latencies))
    )
    node_links = [
        _denoise_node_link(*values, default_link, tolerance, round_fn)
        for values in zip(ups, downs, latencies, strict=True)
    ]
    residual = _max_relative_errors(links, node_links)
    if residual[0] > tolerance.bandwidth or residual[1] > tolerance.latency:
        return None
    overrides = tuple(
        override
        for node, node_link in enumerate(node_links)
        for override in _link_overrides(node, node_link, default_link)
    )
    return _StarTopologyFit(default_link, overrides, residual)


def _denoise_node_link(
    up: float,
    down: float,
    latency: float,
    default_link: LinkSpec,
    tolerance: LinkFitTolerance,
    round_fn: FloatRoundingFn,
) -> dict[str, float]:
    """Return one node's upload bandwidth, download bandwidth and latency with measurement noise removed.

    Values within `tolerance` of `default_link` take its values, and nearly equal bandwidths are made equal.
    """
    if _is_close(up, down, tolerance.bandwidth):
        up = down = (up + down) / 2
    return {
        "up": default_link.bandwidth if _is_close(up, default_link.bandwidth, tolerance.bandwidth) else round_fn(up),
        "down": default_link.bandwidth
        if _is_close(down, default_link.bandwidth, tolerance.bandwidth)
        else round_fn(down),
        "latency": default_link.latency
        if _is_close(latency, default_link.latency, tolerance.latency)
        else round_fn(latency),
    }


def _fit_latencies(links: Mapping[RankPair, MeasuredLink], num_nodes: int) -> list[float]:
    """Estimate the latency of each node's link to the switch from pairwise latencies, by least squares.

    With two nodes only the sum is identifiable.
    """
    if num_nodes == 2:
        return [statistics.fmean(link.latency for link in links.values())] * 2
    coefficients = np.zeros((len(links), num_nodes))
    measured = np.zeros(len(links))
    for row, ((a, b), link) in enumerate(links.items()):
        coefficients[row, a] = coefficients[row, b] = 0.5
        measured[row] = link.latency
    return [max(0.0, float(value)) for value in np.linalg.lstsq(coefficients, measured, rcond=None)[0]]


def _max_relative_errors(
    links: Mapping[RankPair, MeasuredLink], node_links: list[dict[str, float]]
) -> tuple[float, float]:
    """Return the largest relative bandwidth and latency errors of the fitted links."""
    rates = [0.0]
    latencies = [0.0]
    for (a, b), link in links.items():
        rate = min(node_links[a]["up"], node_links[b]["down"])
        latency = (node_links[a]["latency"] + node_links[b]["latency"]) / 2
        rates.append(abs(rate / link.bandwidth - 1))
        latencies.append(abs(latency - link.latency) / max(link.latency, 1e-12))
    return max(rates), max(latencies)


def _link_overrides(node: int, node_link: Mapping[str, float], default_link: LinkSpec) -> Iterable[LinkOverride]:
    latency = None if node_link["latency"] == default_link.latency else node_link["latency"]
    if node_link["up"] == node_link["down"]:
        rate = None if node_link["up"] == default_link.bandwidth else node_link["up"]
        if rate is not None or latency is not None:
            yield LinkOverride(node=node, bandwidth=rate, latency=latency)
        return
    if latency is not None:
        yield LinkOverride(node=node, latency=latency)
    if node_link["up"] != default_link.bandwidth:
        yield LinkOverride(node=node, direction="up", bandwidth=node_link["up"])
    if node_link["down"] != default_link.bandwidth:
        yield LinkOverride(node=node, direction="down", bandwidth=node_link["down"])
