"""Builds a cluster from nccl-tests output: the typical servers of the named GPU, with the measured links.

A run on one node sets the link inside nodes, and a run on several sets the network. The measured collectives take
exactly their measured times; other collective types and group sizes follow from the links.
"""

from __future__ import annotations

import math
import re
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from pydantic import ValidationError

from geartrain.common.errors import ClusterError, UnknownNameError
from geartrain.simulator.cluster.gpu_servers import typical_cluster
from geartrain.simulator.cluster.measurements import CollectiveTimeTable, Measurements, bus_bandwidth_factor
from geartrain.simulator.cluster.nccl_efficiency import intra_node_collective_seconds
from geartrain.simulator.cluster.nccl_tests_output import NCCL_TESTS_ADVICE, NcclTestsRun, parse_nccl_tests_output
from geartrain.simulator.cluster.spec import Cluster, LinkSpec

_MAX_LATENCY_BOUND_BYTES = 64 << 10
_MIN_BANDWIDTH_BOUND_BYTES = 8 << 20


def cluster_from_nccl_tests(text: str, path: str) -> Cluster:
    """Return the cluster measured by the nccl-tests output `text`, read from `path`. Raises `ClusterError`.

    If no run spans nodes, the cluster has a single node, because nothing is known about its network.
    """
    runs = sorted(parse_nccl_tests_output(text, path), key=lambda run: len(run.hosts))
    for run in runs:
        if run.times[-1][0] < _MIN_BANDWIDTH_BOUND_BYTES or run.times[-1][1] <= _small_collective_seconds(run):
            raise ClusterError(f"the messages in {path} are too small to show the bandwidth; {NCCL_TESTS_ADVICE}")
    data = _typical_cluster_for_runs(runs, path).model_dump(exclude_none=True)
    data["name"] = re.sub(r"[^A-Za-z0-9_]+", "-", Path(path).stem).strip("-_") or "nccl-tests"
    data["summary"] = f"{len(runs[-1].hosts)} x {runs[-1].gpu}, measured by nccl-tests"
    data["source"] = f"nccl-tests output {Path(path).name}; everything else is {data['source']}"
    try:
        _set_links_from_measurements(data, runs)
        return Cluster.model_validate(data)
    except ValidationError as error:
        raise ClusterError(f"{path} has implausible results: {error.errors()[0]['msg']}") from error


def _typical_cluster_for_runs(runs: Sequence[NcclTestsRun], path: str) -> Cluster:
    gpus_per_node = max(max(Counter(run.hosts).values()) for run in runs)
    for run in runs:
        counts = list(Counter(run.hosts).values())
        if run.gpu != runs[0].gpu or (len(counts) > 1 and set(counts) != {gpus_per_node}):
            raise ClusterError(f"the nodes in {path} differ in their GPUs; run nccl-tests on all GPUs of equal nodes")
    try:
        return typical_cluster(runs[0].gpu, len(runs[-1].hosts), gpus_per_node=gpus_per_node)
    except UnknownNameError as error:
        raise ClusterError(
            f"{path}: {error}\n  name the nearest known GPU in the '# Rank' lines, or run `geartrain calibrate`"
        ) from error


def _set_links_from_measurements(data: dict[str, Any], runs: Sequence[NcclTestsRun]) -> None:
    """Set the links and collective times of a cluster description from nccl-tests runs, sorted by world size."""
    node = data["nodes"][0]
    topology = data["topology"]
    node_size = node["devices_per_node"]
    single_node_runs = [run for run in runs if len(run.hosts) <= node_size]
    if single_node_runs:
        _fit_intra_node_link(data, single_node_runs[-1])
    if len(runs[-1].hosts) > node_size:
        _fit_network_link(topology, runs[-1], node_size)
    else:
        node["count"] = 1
    tables = []
    for run in runs:
        num_nodes = math.ceil(len(run.hosts) / node_size)
        link = LinkSpec.model_validate(topology["intra_node" if num_nodes == 1 else "link"])
        tables.append(
            CollectiveTimeTable(
                kind=run.kind,
                ranks=len(run.hosts),
                nodes=num_nodes,
                link_bandwidth=link.bandwidth,
                link_latency=link.latency,
                overhead=_small_collective_seconds(run),
                times=run.times,
            )
        )
    data["measured"] = Measurements(ranks=len(runs[-1].hosts), backend="nccl", tables=tuple(tables))


def _small_collective_seconds(run: NcclTestsRun) -> float:
    """Return the time of the fastest small collective of an nccl-tests run, or 0 if it has only large ones."""
    return min((seconds for size, seconds in run.times if size <= _MAX_LATENCY_BOUND_BYTES), default=0.0)


def _fit_intra_node_link(data: dict[str, Any], run: NcclTestsRun) -> None:
    """Scale a cluster's intra-node link so that predicted collective times match a single-node nccl-tests run."""
    fields = data["topology"]["intra_node"]
    if fields["transport"]["name"] == "PCIe":  # the L40S profile includes a bottleneck of the measured node
        data["collectives"]["intra_node_profile"] = "rtx-pro-6000"
    profile = data["collectives"].setdefault("intra_node_profile", "a100-sxm4-80gb")
    link = LinkSpec.model_validate(fields)
    size, seconds = run.times[-1]
    modeled_latency = intra_node_collective_seconds(profile, run.kind, len(run.hosts), 0, link)
    modeled_seconds = intra_node_collective_seconds(profile, run.kind, len(run.hosts), size, link)
    assert modeled_latency is not None and modeled_seconds is not None, "the parser accepts only profiled collectives"
    latency = _small_collective_seconds(run) or min(modeled_latency, seconds / 2)
    fields["latency"] = link.latency * latency / modeled_latency
    fields["bandwidth"] = link.bandwidth * (modeled_seconds - modeled_latency) / (seconds - latency)


def _fit_network_link(topology: dict[str, Any], run: NcclTestsRun, node_size: int) -> None:
    """Set the inter-node link in a topology's data from the traffic per node of a multi-node run."""
    num_nodes = math.ceil(len(run.hosts) / node_size)
    size, seconds = run.times[-1]
    if run.kind == "all_to_all":
        node_bytes = size * node_size * (num_nodes - 1) / num_nodes
    elif run.kind == "all_reduce" and num_nodes == 2 and topology["nics"] > 1:
        node_bytes = size  # a tree of two nodes sends the data only once each way
    else:
        node_bytes = size * bus_bandwidth_factor(run.kind, len(run.hosts))
    hops = 2 * math.ceil(math.log2(num_nodes)) if run.kind == "all_reduce" else num_nodes
    latency = _small_collective_seconds(run)
    topology["link"] = {
        "bandwidth": node_bytes / (seconds - latency) / topology["nics"],
        "latency": latency / hops or topology["link"]["latency"],
    }
