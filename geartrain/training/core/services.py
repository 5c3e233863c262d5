"""Describes the ranks that do not train, such as parameter servers."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal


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
