"""The properties of a cluster that decide whether a method is faster, and how to change each."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Literal, TypeVar

from pydantic import BaseModel

from geartrain.reports.charts import ChartAxis
from geartrain.simulator.cluster import Cluster, Placement
from geartrain.simulator.cluster.spec import Matrix

_Spec = TypeVar("_Spec", bound=BaseModel)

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
    """Scale the links between nodes, and those inside a node that has all workers. A matrix reports its worst link."""
    cluster = placement.cluster
    topology = cluster.topology
    if isinstance(topology, Matrix):
        table = tuple(tuple(cell and cell * factor for cell in row) for row in getattr(topology, field))
        topology = topology.model_copy(update={field: table})
        cells = [cell for row in table for cell in row if cell is not None]
        value = min(cells) if field == "bandwidth" else max(cells)
    else:
        topology = topology.model_copy(update={"link": _scaled(topology.link, field, factor)})
        value = getattr(topology.link, field)
    if placement.num_nodes == 1 and topology.intra_node is not None:
        topology = topology.model_copy(update={"intra_node": _scaled(topology.intra_node, field, factor)})
        topology = _scaled(topology, f"intra_node_pair_{field}", factor)
        value = getattr(topology.intra_node, field)
    links = tuple(_scaled(link, field, factor) for link in cluster.overrides.links)
    pairs = tuple(_scaled(pair, field, factor) for pair in cluster.overrides.pairs)
    overrides = cluster.overrides.model_copy(update={"links": links, "pairs": pairs})
    return cluster.model_copy(update={"topology": topology, "overrides": overrides}), value


def _scaled(spec: _Spec, field: str, factor: float) -> _Spec:
    value = getattr(spec, field, None)
    return spec if value is None else spec.model_copy(update={field: value * factor})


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
