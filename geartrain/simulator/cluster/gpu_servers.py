"""Builds the typical cluster for a GPU model and count."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

from geartrain.common.errors import ClusterError
from geartrain.common.units import format_bandwidth
from geartrain.simulator.cluster.desktop_gpus import desktop_gpus
from geartrain.simulator.cluster.device import load_device, resolve_gpu_name
from geartrain.simulator.cluster.parsing import parse_toml_as, preset_files
from geartrain.simulator.cluster.spec import Cluster

_SERVER_PRESET_BY_GPU: Mapping[str, str] = {
    "a100-sxm4-40gb": "dgx-a100",
    "a100-sxm4-80gb": "dgx-a100",
    "a800-sxm4-80gb": "dgx-a100",
    "b200-sxm": "dgx-b200",
    "b300": "dgx-b300",
    "gb200": "gb200-nvl72",
    "gb300": "gb300-nvl72",
    "gtx-1080ti": "pcie3",
    "h100-96gb-500w": "dgx-h100",
    "h100-pcie": "pcie5",
    "h100-sxm5": "dgx-h100",
    "h20": "dgx-h100",
    "h200-sxm5": "dgx-h200",
    "h800-sxm5": "dgx-h100",
    "l40s": "l40s-pcie",
    "mi300x": "mi300x",
    "p100-sxm2": "pcie3",
    "rtx-2080ti": "pcie3",
    "rtx-5090": "pcie5",
    "rtx-pro-6000": "pcie5",
    "t4": "pcie3",
    "v100-sxm2-16gb": "dgx-v100",
    "v100-sxm2-32gb": "dgx-v100",
}
_REDUCED_NVLINK_BANDWIDTH: Mapping[str, float] = {"a800-sxm4-80gb": 200e9, "h800-sxm5": 200e9}
"""Bytes per second and direction, for GPUs with less than their server's preset.

Source: hardware_spec.md in github.com/citsjtu2020/LLM-Prof, which gives both directions together.
"""
_NVL72_RACK_GPUS = 72
_NVL72_TRAY_GPUS = 4


def typical_cluster(
    gpu: str, num_gpus: int, *, gpus_per_node: int | None = None, node_bandwidth: float | None = None
) -> Cluster:
    """Return a cluster of the servers in which a GPU model usually comes, with as many nodes as a run needs.

    For GB200 and GB300, a node of the result is a rack's NVLink domain. A job that spans racks uses 64 GPUs of each,
    unless its size is a multiple of 72.

    Args:
        gpu: Device preset or common name, e.g. "h100" or "RTX 4090".
        num_gpus: Number of GPUs of the job.
        gpus_per_node: Defaults to 8. For NVL72, 4 means the usual trays; other values set the size of the domain.
        node_bandwidth: Bytes per second of all NICs of `gpus_per_node` GPUs together. Defaults to the server's.

    Raises:
        UnknownNameError: If the GPU is unknown.
        ClusterError: If a count or the bandwidth is not positive.

    Example:
        >>> typical_cluster("h100", 64).summary
        '8 H100-SXM5 per node on NVLink, 3.2 Tbit/s between nodes'
    """
    for name, value in {"num_gpus": num_gpus, "gpus_per_node": gpus_per_node, "node_bandwidth": node_bandwidth}.items():
        if value is not None and not 0 < value < math.inf:
            raise ClusterError(f"{name} must be a positive number, not {value!r}")
    gpu = resolve_gpu_name(gpu)
    card = desktop_gpus().get(gpu)
    preset = _SERVER_PRESET_BY_GPU.get(card.base if card else gpu, "pcie4")
    server = parse_toml_as(Cluster, preset_files("presets")[preset], f"preset {preset}", "cluster")
    data = server.model_dump(exclude_none=True)
    node = data["nodes"][0]
    topology = data["topology"]

    node_size = gpus_per_node = gpus_per_node or node["devices_per_node"]
    if node["devices_per_node"] == _NVL72_RACK_GPUS and gpus_per_node in (_NVL72_TRAY_GPUS, _NVL72_RACK_GPUS):
        node_size = _NVL72_RACK_GPUS if num_gpus < _NVL72_RACK_GPUS or num_gpus % _NVL72_RACK_GPUS == 0 else 64
    _set_gpus_per_node(node, topology, node_size)
    if node_bandwidth is not None:
        topology["link"]["bandwidth"] = node_bandwidth * node_size / gpus_per_node / topology["nics"]

    source = f"based on the preset {preset}: {server.source}"
    if gpu in _REDUCED_NVLINK_BANDWIDTH:
        topology["intra_node"]["bandwidth"] = _REDUCED_NVLINK_BANDWIDTH[gpu]
        source += f"; but this GPU's NVLink has {_REDUCED_NVLINK_BANDWIDTH[gpu] / 1e9:g} GB/s per direction"

    node["device"] = load_device(gpu)
    interconnect = topology["intra_node"]["transport"]["name"]
    network = format_bandwidth(topology["link"]["bandwidth"] * topology["nics"])
    data["summary"] = f"{node_size} {node['device'].name} per node on {interconnect}, {network} between nodes"
    return Cluster.model_validate(data | {"name": gpu, "source": source})


def _set_gpus_per_node(node: dict[str, Any], topology: dict[str, Any], num_gpus: int) -> None:
    """Set the GPUs per node in a cluster's data. The node's NICs and power scale along."""
    scale = num_gpus / node["devices_per_node"]
    node["devices_per_node"] = num_gpus
    num_nics = topology.get("nics", 1)
    topology["nics"] = math.gcd(max(1, round(num_nics * scale)), num_gpus) if num_nics > 1 else 1
    if "power" in node:
        node["power"] *= scale
