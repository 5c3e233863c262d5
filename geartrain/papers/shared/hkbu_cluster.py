"""The cluster at HKBU on which the communication survey and DeAR were measured, and their models.

Each machine has four RTX 2080 Ti on PCI Express, which share one network link.
"""

from __future__ import annotations

from dataclasses import dataclass

from geartrain.papers.shared.lab import FullSizeJob
from geartrain.papers.shared.setups import changed_cluster

GPUS_PER_NODE = 4


@dataclass(frozen=True, kw_only=True)
class Interconnect:
    """What a collective reaches on a network.

    Attributes:
        latency: Of one hop.
        launch_overhead: Of each collective, besides PyTorch's host time.
        all_reduce: The algorithm, or None to choose by size.
    """

    bandwidth: str
    latency: str
    launch_overhead: str
    all_reduce: str | None = None


@dataclass(frozen=True, kw_only=True)
class BenchmarkModel:
    """A workload with its local batch size, and the samples per second that the authors measured on one GPU."""

    workload: str
    batch: int
    throughput: float


# The bandwidths are the middle of what the survey's single all-reduces imply, on 32 GPUs and inside one machine.
# The fixed costs were fitted to its rows with one all-reduce for each tensor.
NETWORKS = {
    "10GbE": Interconnect(bandwidth="1.15 GB/s", latency="20 us", launch_overhead="0 s"),
    "100GbE": Interconnect(bandwidth="2.05 GB/s", latency="20 us", launch_overhead="0 s"),
    "InfiniBand": Interconnect(bandwidth="5.1 GB/s", latency="10 us", launch_overhead="500 us"),
}
_PCIE_LINK = {"bandwidth": "5.1 GB/s", "latency": "10 us"}

# From the survey's benchmark scripts and table of results.
_BERT_OPTIONS = "seq_len=64,dtype=fp32,attention=explicit"
MODELS = {
    "ResNet-50": BenchmarkModel(workload="resnet50", batch=64, throughput=253.1),
    "BERT-Base": BenchmarkModel(workload=f"bert-base:{_BERT_OPTIONS}", batch=64, throughput=212.8),
    "BERT-Large": BenchmarkModel(workload=f"bert-large:{_BERT_OPTIONS}", batch=8, throughput=49.0),
}


def hkbu_job(
    model: BenchmarkModel, network: Interconnect, workers: int, workers_per_node: int = GPUS_PER_NODE
) -> FullSizeJob:
    """Return the job of `workers` GPUs, each as fast as the authors measured."""
    collectives = {"launch_overhead": network.launch_overhead}
    if network.all_reduce:
        collectives["all_reduce"] = network.all_reduce
    cluster = changed_cluster(
        "ts4",
        nodes=[{"devices_per_node": workers_per_node}],
        topology={"link": {"bandwidth": network.bandwidth, "latency": network.latency}, "intra_node": _PCIE_LINK},
        collectives=collectives,
    )
    job = FullSizeJob(workload=model.workload, cluster=cluster, workers=workers, batch=workers * model.batch)
    return job.with_throughput(model.throughput)
