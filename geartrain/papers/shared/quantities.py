"""The properties of a cluster that decide whether a method is faster, and how to change each."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Literal

from geartrain.reports.charts import ChartAxis
from geartrain.simulator.cluster import Cluster, Placement
from geartrain.simulator.cluster.spec import Matrix
from geartrain.simulator.cluster.what_if import with_scaled_links

QuantityName = Literal["bandwidth", "latency"]


@dataclass(frozen=True)
class SweptQuantity:
    """A property of a cluster.

    Attributes:
        factors: The multiples of the paper's value that a sweep tries, in rising order. One of them is 1.
        scale: Returns the workers' cluster with the property multiplied by a factor, and the new value in SI units.
    """

    axis: ChartAxis
    factors: tuple[float, ...]
    scale: Callable[[Placement, float], tuple[Cluster, float]]


def _scale_links(field: str, placement: Placement, factor: float) -> tuple[Cluster, float]:
    """Scale the links between nodes, and those inside a node that has all workers."""
    cluster = with_scaled_links(placement.cluster, f"links.{field}", factor)
    if placement.num_nodes == 1 and cluster.topology.intra_node is not None:
        cluster = with_scaled_links(cluster, f"intra_node.{field}", factor)
        return cluster, getattr(cluster.topology.intra_node, field)
    assert not isinstance(cluster.topology, Matrix), "a matrix has no single value to plot"
    return cluster, getattr(cluster.topology.link, field)


QUANTITIES: dict[QuantityName, SweptQuantity] = {
    "bandwidth": SweptQuantity(
        ChartAxis(title="link bandwidth", quantity="rate", log=True),
        (0.01, 0.1, 1, 10, 100),
        partial(_scale_links, "bandwidth"),
    ),
    "latency": SweptQuantity(
        ChartAxis(title="link latency", quantity="time", log=True),
        (0.1, 1, 10, 100, 1000),
        partial(_scale_links, "latency"),
    ),
}
