"""Model the interconnects of five GPU servers: their bus bandwidth and training throughput.

    bus bandwidth, switched        bandwidth of a device's links to the switch
    bus bandwidth, direct links    directed link-disjoint rings * link bandwidth;  2 devices: links * link bandwidth
                                   without a ring: the bandwidth through the host
    several nodes                  capped by a node's network link

A ring visits every device once and counts in both directions, since links are full duplex. These are hardware limits,
of which libraries reach `LINK_EFFICIENCY`.

Source: Ren, Yoo, Hoisie, 2019, arXiv 1905.08764, for machines and link types. The 25 GB/s per link, the P3 and AC922
topologies and the AC922's inter-socket bandwidth are recalled. The 8 GB/s per direction for each of eight devices
sharing PCI Express is chosen.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from itertools import pairwise, permutations
from typing import Any

from geartrain.common.errors import ConfigurationError, UnknownNameError
from geartrain.models.workloads import get_workload
from geartrain.papers.validation.predicted_metrics import ExperimentSetup, estimate_step, resolve_cluster
from geartrain.perf.cluster import Cluster, Placement
from geartrain.perf.compute.models import Roofline, step_times

DevicePair = tuple[int, int]

LINK_EFFICIENCY = 0.85
"""Fraction of link bandwidth that a collective achieves. It is an assumption, not a value from the paper."""

_LINK_LATENCY = "5 us"
_IMAGE_BYTES = 3 * 224 * 224 * 4
_LINK_BANDWIDTH = 25e9
_CUBE_MESH_LINK_COUNTS: Mapping[DevicePair, int] = {
    **{(0, 1): 1, (0, 2): 1, (0, 3): 2, (1, 2): 2, (1, 3): 1, (2, 3): 2},
    **{(4, 5): 1, (4, 6): 1, (4, 7): 2, (5, 6): 2, (5, 7): 1, (6, 7): 2},
    **{(0, 4): 2, (1, 5): 2, (2, 6): 1, (3, 7): 1},
}


@dataclass(frozen=True, kw_only=True)
class GPUServer:
    """A multi-GPU node and its interconnect. Bandwidths are in bytes per second.

    Attributes:
        devices: Number of GPUs.
        device: GPU type, a key of `_GPU_SPECS`.
        switch_bandwidth: From one device to a switch that connects all; 0 if there is none.
        links: Number of direct links between each device pair.
        host_bandwidth: Bandwidth of a ring through the host.
        network_bandwidth: To other nodes, per direction; 0 if there is no network.
    """

    devices: int
    device: str = "v100"
    switch_bandwidth: float = 0.0
    links: Mapping[DevicePair, int] = field(default_factory=dict)
    host_bandwidth: float = 8e9
    network_bandwidth: float = 0.0


MACHINES: Mapping[str, GPUServer] = {
    "dgx-2": GPUServer(devices=16, switch_bandwidth=6 * _LINK_BANDWIDTH),
    "p3": GPUServer(devices=8, links=_CUBE_MESH_LINK_COUNTS, network_bandwidth=25e9 / 8),
    "p3dn": GPUServer(devices=8, links=_CUBE_MESH_LINK_COUNTS, network_bandwidth=100e9 / 8),
    "ac922": GPUServer(devices=4, links={(0, 1): 3, (2, 3): 3}, host_bandwidth=64e9),
    "ts4": GPUServer(devices=8, device="2080ti"),
}

_GPU_SPECS: Mapping[str, Mapping[str, Any]] = {
    "v100": {"name": "V100", "flops": {"fp32": "15.7 TFLOP/s", "fp16": "125 TFLOP/s"}, "memory_bandwidth": "900 GB/s"},
    "2080ti": {"name": "RTX-2080-Ti", "flops": {"fp32": "13.4 TFLOP/s"}, "memory_bandwidth": "616 GB/s"},
}

_GPU_PRICES_USD = {"v100": 10_000.0, "2080ti": 1_300.0}
"""Price of each GPU in 2019 in USD, from a guide to GPU servers by the first author of Ren et al. (2019)."""


def get_gpu_server(name: str) -> GPUServer:
    """Return the GPU server model called `name`. Raises `UnknownNameError` if there is none."""
    if name not in MACHINES:
        raise UnknownNameError("machine", name, MACHINES)
    return MACHINES[name]


@lru_cache
def _count_disjoint_rings(links: tuple[tuple[DevicePair, int], ...], members: tuple[int, ...]) -> int:
    """Return how many all-reduce rings through the GPUs `members` can run at once without sharing a link."""
    count = dict(links)
    first, *others = members
    cycles = []
    for order in permutations(others):
        if order[0] < order[-1]:  # each ring once, not once each way round
            stops = (first, *order, first)
            edges = [_sorted_device_pair(a, b) for a, b in pairwise(stops)]
            if all(count.get(edge) for edge in edges):
                cycles.append(edges)
    return _max_rings_on_free_links(cycles, count)


def _sorted_device_pair(a: int, b: int) -> DevicePair:
    return (a, b) if a < b else (b, a)


def _max_rings_on_free_links(cycles: Sequence[Sequence[DevicePair]], free_links: Mapping[DevicePair, int]) -> int:
    """Return how many of the GPU rings `cycles` can run at once, given the free links between each GPU pair.

    The same ring may count several times.
    """
    best = 0
    for index, edges in enumerate(cycles):
        if all(free_links.get(edge, 0) for edge in edges):
            rest = {pair: number - edges.count(pair) for pair, number in free_links.items()}
            best = max(best, 1 + _max_rings_on_free_links(cycles[index:], rest))
    return best


def bus_bandwidth(
    *, machine_name: str, ranks: int, members: Sequence[int] | None = None, reached: float = 1.0
) -> float:
    """Return the bus bandwidth of a large collective in bytes per second.

    For an all-reduce this is 2 (n - 1) / n * size / time.

    Args:
        ranks: Number of devices, filling nodes in order.
        members: Device indices within the node; defaults to the first `ranks`.
        reached: Fraction of the link bandwidth that is achieved.
    """
    server = get_gpu_server(machine_name)
    devices = tuple(range(ranks) if members is None else members)
    if ranks < 2 or len(devices) != ranks:
        raise ConfigurationError(f"a collective needs at least 2 ranks, got {ranks} of {len(devices)} devices")
    if ranks > server.devices:
        if not server.network_bandwidth or ranks % server.devices:
            raise ConfigurationError(f"{ranks} devices do not fill whole, networked {machine_name} nodes")
        return reached * min(_intra_node_bandwidth(server, tuple(range(server.devices))), server.network_bandwidth)
    return reached * _intra_node_bandwidth(server, devices)


def _intra_node_bandwidth(server: GPUServer, members: tuple[int, ...]) -> float:
    if server.switch_bandwidth:
        return server.switch_bandwidth
    if len(members) == 2:
        links = server.links.get(_sorted_device_pair(*members), 0)
        return links * _LINK_BANDWIDTH if links else server.host_bandwidth
    rings = _count_disjoint_rings(tuple(server.links.items()), members)
    return 2 * rings * _LINK_BANDWIDTH if rings else server.host_bandwidth


def _equivalent_star_cluster(machine_name: str, ranks: int) -> Cluster:
    """Model a GPU server as devices on one switch, with links as fast as the server's collective bus bandwidth."""
    server = get_gpu_server(machine_name)
    rate = bus_bandwidth(machine_name=machine_name, ranks=max(ranks, 2), reached=LINK_EFFICIENCY)
    return resolve_cluster(
        {
            "base": "ethernet-10g",
            "nodes": [{"device": dict(_GPU_SPECS[server.device])}],
            "topology": {"link": {"bandwidth": f"{rate} B/s", "latency": _LINK_LATENCY}},
        }
    )


def _make_experiment_setup(machine_name: str, ranks: int, workload: str, samples: int) -> ExperimentSetup:
    strategy = "ddp" if ranks > 1 else "single"
    return ExperimentSetup(
        strategy=strategy,
        cluster=_equivalent_star_cluster(machine_name, ranks),
        workload=workload,
        ranks=ranks,
        batch=samples * ranks,
    )


def throughput(*, machine_name: str, ranks: int, workload: str, samples: int) -> float:
    """Return the samples per second of data-parallel training with one process per device.

    Args:
        samples: Per-device batch size.
    """
    return samples * ranks / estimate_step(_make_experiment_setup(machine_name, ranks, workload, samples)).time


def efficiency(*, machine_name: str, ranks: int, workload: str, samples: int) -> float:
    """Return per-device throughput relative to a single device."""
    parallel, single = (
        throughput(machine_name=machine_name, ranks=n, workload=workload, samples=samples) for n in (ranks, 1)
    )
    return parallel / ranks / single


def efficiency_ratio(*, a: Mapping[str, Any], b: Mapping[str, Any]) -> float:
    """Return the scaling efficiency of configuration `a` divided by that of `b`."""
    return efficiency(**a) / efficiency(**b)


def throughput_ratio(*, a: Mapping[str, Any], b: Mapping[str, Any]) -> float:
    """Return the throughput of configuration `a` divided by that of `b`."""
    return throughput(**a) / throughput(**b)


def throughput_per_dollar_ratio(*, workload: str, samples: int, a: str, b: str) -> float:
    """Return the single-device throughput per dollar of machine `a` relative to machine `b`."""
    rates = [throughput(machine_name=name, ranks=1, workload=workload, samples=samples) for name in (a, b)]
    costs = [_GPU_PRICES_USD[get_gpu_server(name).device] for name in (a, b)]
    return rates[0] / costs[0] / (rates[1] / costs[1])


def single_process_step_time(*, machine_name: str, ranks: int, workload: str, samples: int) -> float:
    """Return the seconds per step when one process drives all devices without overlap.

        scatter inputs, broadcast parameters, forward and backward, reduce gradients, update

    Only device 0 updates, and all traffic crosses its links: the other devices' 224 x 224 images, and the parameters
    twice.
    """
    rate = bus_bandwidth(machine_name=machine_name, ranks=ranks, reached=LINK_EFFICIENCY)
    spec = get_workload(workload)
    device = Placement(_equivalent_star_cluster(machine_name, ranks), 1).device(0)
    times = step_times(spec, device, samples, Roofline())
    nbytes = (ranks - 1) * samples * _IMAGE_BYTES + 2 * spec.gradient_bytes
    return nbytes / rate + sum(times.forward) + sum(times.backward) + times.update


def multiprocess_speedup(*, machine_name: str, ranks: int, workload: str, samples: int) -> float:
    """Return the speedup of one process per device over one process for all devices."""
    single_process_time = single_process_step_time(
        machine_name=machine_name, ranks=ranks, workload=workload, samples=samples
    )
    return single_process_time / estimate_step(_make_experiment_setup(machine_name, ranks, workload, samples)).time


def multiprocess_speedup_ratio(*, machine_name: str, ranks: int, base: int, workload: str, samples: int) -> float:
    """Return how the advantage of one process per GPU over a single process grows from `base` to `ranks` GPUs.

    The result is the ratio of the two speedups.
    """
    more, fewer = (
        multiprocess_speedup(machine_name=machine_name, ranks=n, workload=workload, samples=samples)
        for n in (ranks, base)
    )
    return more / fewer


def fp16_speedup_ratio(*, machine_name: str, ranks: int, workload: str, samples: int, base: int) -> float:
    """Return how much more fp16 helps at per-device batch size `samples` than at batch size `base`.

    The result is the ratio of the two speedups over fp32.
    """
    gains = []
    for count in (samples, base):
        fast, slow = (
            throughput(machine_name=machine_name, ranks=ranks, workload=name, samples=count)
            for name in (f"{workload}:dtype=fp16", workload)
        )
        gains.append(fast / slow)
    return gains[0] / gains[1]


def fp16_to_fp32_bytes_ratio(*, workload: str) -> float:
    """Return the ratio of fp16 to fp32 gradient bytes."""
    return get_workload(f"{workload}:dtype=fp16").gradient_bytes / get_workload(workload).gradient_bytes
