"""What `auto` is predicted to reach with large models on consumer GPUs."""

from __future__ import annotations

import geartrain as gt
from benchmarks.common.results import Header, Outputs
from geartrain.simulator.cluster import Cluster

STEPS = 2000


def gpu_cluster(devices: dict[str, int], bandwidth: str, latency: str, server: str | None = None) -> Cluster:
    """Return nodes with one GPU each. With the bandwidth of a `server`, they form an elastic job."""
    topology = {"kind": "star", "link": {"bandwidth": bandwidth, "latency": latency}}
    if server is not None:
        topology["server"] = {"bandwidth": server, "latency": "1 ms"}
    nodes = [{"name": device.replace("-", ""), "device": device, "count": count} for device, count in devices.items()]
    return Cluster(name="homes", source="an example", nodes=nodes, topology=topology)


LLAMA_1B = {
    "workload": "llama3.2-1b",
    "dtype": "bf16",
    "seq_len": 2048,
    "batch": 256,
    "workers": 8,
    "cluster": gpu_cluster({"rtx-4090": 8}, "100 Mbit/s", "20 ms", server="1 Gbit/s"),
}
LLAMA_8B = {
    "workload": "llama3-8b",
    "lora": True,
    "seq_len": 1024,
    "batch": 24,
    "workers": 3,
    "cluster": gpu_cluster({"rtx-4070": 1, "rtx-3060": 2}, "1 Gbit/s", "0.3 ms"),
}


def throughput(quick: bool) -> Outputs:
    yield Header("job", "measure", "predicted", "choice")
    name = "Llama 3 8B with LoRA, three 12 GB cards at 1 Gbit/s"
    (auto,) = gt.predict(**LLAMA_8B, strategies="auto", steps=STEPS)
    yield name, "tokens/s of `auto`", f"{LLAMA_8B['seq_len'] * auto.throughput:,.0f}", f"`{auto.choice.strategy}`"
