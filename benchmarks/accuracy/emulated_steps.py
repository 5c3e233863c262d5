"""Simulated training steps against real processes on an emulated network with the same links.

Both engines take their compute times from the same model, so this tests communication, overlap and waiting.
"""

from __future__ import annotations

from itertools import combinations
from statistics import median

import geartrain as gt
from benchmarks.common.results import Header, Outputs
from benchmarks.common.timing import format_ms
from geartrain.simulator.cluster import Cluster, LinkSpec, NodeGroup, Star

TASK = "digits:hidden_size=1536"  # 3.2 MB of gradients
WORKERS = 4
STRATEGIES = (
    "ddp:bucket_size=1MiB",
    "ddp:overlap=false",
    "parameter_server",
    "parameter_server:servers=4",
    "peer_to_peer",
    "peer_to_peer:kind=broadcast",
)
NETWORKS = {
    "200 Mbit/s": ("200 Mbit/s", {}),
    "500 Mbit/s, one link of 50": ("500 Mbit/s", {"links": [{"node": 1, "bandwidth": "50 Mbit/s"}]}),
    "200 Mbit/s, one device at half speed": ("200 Mbit/s", {"nodes": [{"node": 1, "speed": 0.5}]}),
}
TIE = 1.03
"""Strategies whose measured steps differ by less may rank in either order."""

# So slow that the modeled compute time exceeds the real one of all workers on two cores.
_DEVICE = {
    "name": "slow",
    "flops": {"fp32": "200 MFLOP/s"},
    "memory": "16 GiB",
    "memory_bandwidth": "1 GB/s",
    "source": "chosen",
}


def star(bandwidth: str, overrides: dict) -> Cluster:
    link = LinkSpec(bandwidth=bandwidth, latency="50 us", mtu="1500 B")
    nodes = (NodeGroup(count="any", device=_DEVICE),)
    return Cluster(name="star", source="chosen", nodes=nodes, topology=Star(link=link), overrides=overrides)


def step_time_errors(quick: bool) -> Outputs:
    strategies = STRATEGIES[:1] if quick else STRATEGIES
    workers = 2 if quick else WORKERS
    yield Header("network", "strategy", "emulated", "simulated", "error", "host load")
    errors = []
    num_swapped = 0
    for name, network in list(NETWORKS.items())[: 1 if quick else None]:
        setup = {"task": TASK, "strategies": strategies, "cluster": star(*network), "workers": workers}
        setup |= {"batch": 8 * workers, "steps": 3 if quick else 8, "jobs": 1}
        setup["compute"] = "fitted"  # emulated ranks then wait until the modeled compute time has passed
        simulated = gt.compare(**setup).results
        emulated = gt.compare(**setup, engine="emulated").results
        times = []
        for predicted, measured in zip(simulated, emulated, strict=True):
            if measured.error:
                raise RuntimeError(f"{measured.setup.description} failed: {measured.error}")
            errors.append(predicted.timing.step_time / measured.timing.step_time - 1)
            times.append((measured.timing.step_time, predicted.timing.step_time))
            cells = (*map(format_ms, times[-1]), f"{errors[-1]:+.1%}", f"{measured.traffic.emulation['host_busy']:.0%}")
            yield name, f"`{measured.setup.strategy}`", *cells
        for faster, slower in combinations(sorted(times), 2):
            if slower[0] > TIE * faster[0] and slower[1] < faster[1]:
                num_swapped += 1
    sizes = [abs(error) for error in errors]
    yield (
        f"The median error is {median(sizes):.1%}, and the largest {max(sizes):.1%}. Pairs of strategies that differ "
        f"by over 3 % and are simulated in the wrong order: {num_swapped}."
    )
