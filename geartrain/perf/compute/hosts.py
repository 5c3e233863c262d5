"""What it costs to keep parameters in the memory of the host, and to update them there.

    copy     bytes / link_rate                       of one device, each way
    update   bytes / (update_rate / workers)         the workers of a machine share its processors

The update of n bytes of parameters reads them, their gradients and the optimizer's state, and writes all but the
gradients: (3 + 2 state) n, where `state` counts copies of the parameters (SGD with momentum 1, Adam 2).
"""

from __future__ import annotations

from dataclasses import dataclass

from geartrain.perf.cluster.placement import Placement
from geartrain.perf.cluster.spec import Host
from geartrain.perf.compute.compute import Work

COPY, UPDATE = "copy between device and host", "update on the host"

_UPDATE_RATE = 11e9

USUAL = Host(
    link_bandwidth=12e9,
    optimizer_bandwidth=_UPDATE_RATE,
    source="""
default: link: about what PCIe 3.0 x16 leaves of 15.75 GB/s; update: fitted, as a step of LLaMA 7B on 8 A800 takes \
16.8 s more when two Intel 8358 update its 6.7 billion parameters (DeepSpeed; gist chenyaofo/d4cd6a20)""",
)
"""Where the cluster says nothing of its hosts."""


@dataclass(frozen=True)
class HostShare:
    """One worker's share of its host.

    Attributes:
        link_rate: bytes per second; None: nothing is copied.
        update_rate: bytes per second.
        memory: bytes; None: unknown.
    """

    link_rate: float | None
    update_rate: float
    memory: int | None

    def seconds(self, work: Work) -> float | None:
        """What a piece of work takes if the host does it, else None."""
        if work.name == COPY:
            return work.nbytes / self.link_rate if self.link_rate else 0.0
        return work.nbytes / self.update_rate if work.name == UPDATE else None


def host_share(place: Placement, rank: int) -> HostShare:
    """Of a rank's host; the workers of a machine share it alike."""
    host = place.host(rank) or USUAL
    workers = max(1, place.nodes[: place.num_workers].count(place.node(rank)))
    rate = (
        (host.optimizer_bandwidth or _UPDATE_RATE) / workers
        if host.link_bandwidth
        else place.device(rank).memory_bandwidth
    )
    return HostShare(host.link_bandwidth, rate, host.memory and host.memory // workers)


def copy_work(nbytes: int) -> Work:
    """Copying between a device and its host."""
    return Work(COPY, flop=0.0, nbytes=nbytes)


def update_work(nbytes: float, state: float) -> Work:
    """The update of so many bytes of parameters on the host.

    Args:
        state: copies of them that the optimizer keeps.
    """
    return Work(UPDATE, flop=0.0, nbytes=nbytes * (3 + 2 * state))
