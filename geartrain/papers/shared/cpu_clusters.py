"""Clusters of CPUs, on which the papers about linear models, full graphs and lock-free updates ran."""

from __future__ import annotations

from geartrain.common.units import parse_bandwidth, parse_time
from geartrain.simulator.cluster import Cluster
from geartrain.simulator.cluster.device import Device
from geartrain.simulator.cluster.spec import Host, LinkSpec, NodeGroup, Star

CPU_CORE = Device(
    name="CPU core", flops={"fp32": 32e9, "fp64": 16e9}, memory=2**34, memory_bandwidth=10e9, source="chosen"
)
"""One worker of a linear model. Its compiled loops run at the fixed rate of `geartrain.simulator.compute.host_work`."""

SHARED_MEMORY = LinkSpec(bandwidth=10e9, latency=0.5e-6)
"""Between the cores of a machine; chosen."""


def cpu_cluster(name: str, device: Device, per_node: int, network: LinkSpec, intra_node: LinkSpec) -> Cluster:
    """Return nodes of `per_node` cores or sockets on one switch. As in MPI, sizes decide the collectives."""
    host = Host(source="the workers compute in host memory")
    return Cluster(
        name=name,
        source="the paper's machine; latencies: chosen",
        nodes=(NodeGroup(count="any", devices_per_node=per_node, device=device, host=host),),
        topology=Star(link=network, intra_node=intra_node),
    )


def xeon_machines(*, cores: int, bandwidth: str, latency: str) -> Cluster:
    """Return machines on one switch, each with `cores` Xeon cores that run PyTorch and count as one device each."""
    core = Device(
        name="Xeon core",
        flops={"fp32": 67.2e9},
        memory=2**32,
        memory_bandwidth=10e9,
        launch_overhead=10e-6,
        source="Xeon Gold 6130, 32 operations per cycle at 2.1 GHz; the other figures are chosen",
    )
    link = LinkSpec(bandwidth=parse_bandwidth(bandwidth), latency=parse_time(latency))
    return Cluster(
        name="cpu-machines",
        source="chosen",
        nodes=(NodeGroup(count="any", devices_per_node=cores, device=core),),
        topology=Star(link=link, intra_node=LinkSpec(bandwidth=5e9, latency=2e-6)),
    )
