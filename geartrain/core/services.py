"""Describes the ranks that do not train, such as parameter servers."""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

from geartrain.common.errors import PlacementError


@dataclass(frozen=True)
class ServicePlacement:
    """The requested location of a non-training rank, such as a parameter server.

    Args:
        name: Service name, e.g. "server".
        where: "dedicated" (its own node), "colocated" (a worker's device) or "switch".
        colocated_with: Rank of that worker. Only for "colocated".
        rack: Rack index. Only for "dedicated". Services of one rack share a node, one device each, until it is full.
        may_colocate: Only for "dedicated". If the workers leave no node free, share the first worker's device.
    """

    name: str
    where: Literal["dedicated", "colocated", "switch"] = "dedicated"
    colocated_with: int | None = None
    rack: int | None = None
    may_colocate: bool = False


SWITCH_NODE_INDEX = -1
"""Pseudo node index of the central switch (the core, if there are several leaf switches)."""


def rank_roles(num_workers: int, services: Sequence[ServicePlacement]) -> tuple[str, ...]:
    """Return the role of each rank: the workers first, then the services."""
    return ("worker",) * num_workers + tuple(service.name for service in services)


def default_nodes(num_workers: int, services: Sequence[ServicePlacement] = ()) -> tuple[int, ...]:
    """Return the node index of each rank if every worker and every dedicated service has its own node.

    Raises:
        PlacementError: If a service is colocated with a worker that does not exist.
    """
    nodes = list(range(num_workers))
    # The services that name a rack get the nodes directly after the workers.
    rack_nodes = itertools.count(num_workers)
    other_nodes = itertools.count(num_workers + sum(service.rack is not None for service in services))
    for service in services:
        if service.where == "switch":
            nodes.append(SWITCH_NODE_INDEX)
        elif service.where == "colocated":
            if service.colocated_with is None or not 0 <= service.colocated_with < num_workers:
                raise PlacementError(
                    f"service {service.name!r} is colocated with worker {service.colocated_with}, "
                    f"but the workers are 0 to {num_workers - 1}"
                )
            nodes.append(service.colocated_with)
        elif service.rack is not None:
            nodes.append(next(rack_nodes))
        else:
            nodes.append(next(other_nodes))
    return tuple(nodes)
