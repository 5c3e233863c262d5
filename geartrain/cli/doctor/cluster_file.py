"""Describes the machines of a launch in a cluster file, from the measurements that `auto` takes."""

from __future__ import annotations

import datetime
import re
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

import torch

from geartrain.auto.hardware import Hardware, describe_link, device_memory, measure_hardware
from geartrain.auto.links import MeasuredLink
from geartrain.common.devices import device_name
from geartrain.common.output_files import check_output_files, write_files_atomically
from geartrain.core.context import Context
from geartrain.core.membership import Members
from geartrain.runtime.launch.launch import current_launch, join_launch
from geartrain.simulator.cluster.device import Device, find_device_preset, load_device
from geartrain.simulator.cluster.files import dump_cluster
from geartrain.simulator.cluster.spec import Cluster
from geartrain.trainer.loop.step_time import measure_matmul_rate
from geartrain.trainer.run.arguments import resolve_worker_count
from geartrain.trainer.run.backend import create_real_engine
from geartrain.trainer.train import default_num_workers


@dataclass(frozen=True, kw_only=True)
class WorkerMeasurement:
    """What one worker has measured.

    Attributes:
        hardware: The nodes and their links, which are the same for all workers.
        device_name: The name that the driver reports.
        flops: The FLOP/s of a large matmul, by dtype.
    """

    hardware: Hardware
    device_name: str
    flops: dict[str, float]


def write_cluster_file(path: Path, *, overwrite: bool, workers: int | None, device: str | None) -> Cluster | None:
    """Measure the machines, and write their description. Under a launcher, all processes call this.

    Returns:
        The cluster on rank 0, which writes the file, and None on the other ranks.
    """
    with join_launch() as launch:
        launch.on_rank_zero(lambda: check_output_files([path], overwrite))
        measurements = measure_workers(workers, device)
        if launch.rank != 0:
            return None
        cluster = build_cluster(path.stem, measurements)
        write_files_atomically({path: dump_cluster(cluster).encode()})
        return cluster


def measure_workers(workers: int | None, device: str | None) -> list[WorkerMeasurement]:
    """Return the measurements of all workers on rank 0, and an empty list on the other ranks."""
    num_workers = default_num_workers("real", device) if workers is None else resolve_worker_count(workers)
    launch = current_launch()
    launch.check_size(num_workers, 0)
    # Without a launcher, the engine would present each worker as a node of its own.
    nodes = (0,) * num_workers
    if launch.topology is not None:
        nodes = launch.topology.machine_by_rank[:num_workers]
    record = create_real_engine(None, num_workers, device).run(partial(_measure, nodes=nodes), workers=num_workers)
    if record.interrupted:
        raise KeyboardInterrupt(record.interrupted)
    return record.results


def _measure(ctx: Context, nodes: tuple[int, ...]) -> WorkerMeasurement:
    is_cuda = ctx.device.type == "cuda"
    memory = device_memory(ctx.device, nodes.count(nodes[ctx.rank]))
    if len(nodes) == 1:  # it has no links, and an Apple GPU has no collectives
        hardware = Hardware(nodes=nodes, memory=memory, has_gpus=is_cuda)
    else:
        hardware = measure_hardware(ctx, Members(group=ctx.workers, nodes=nodes), None, 1, memory)
    # The workers have just left a collective, so those that share a processor are timed together.
    flops = {"fp32": measure_matmul_rate(ctx, torch.float32)}
    if is_cuda:
        flops["fp16"] = measure_matmul_rate(ctx, torch.float16)
        if torch.cuda.is_bf16_supported(including_emulation=False):
            flops["bf16"] = flops["fp16"]
    return WorkerMeasurement(hardware=hardware, device_name=device_name(ctx.device), flops=flops)


def build_cluster(name: str, measurements: list[WorkerMeasurement]) -> Cluster:
    """Return the cluster that `auto` would assume, with each node's own device. Takes the workers in rank order."""
    hardware = _round_links(measurements[0].hardware)
    cluster = hardware.cluster()
    groups = []
    for node, group in enumerate(cluster.nodes):
        on_node = [measurements[rank] for rank, own_node in enumerate(hardware.nodes) if own_node == node]
        slowest = min(on_node, key=lambda worker: worker.flops["fp32"])
        groups.append(group.model_copy(update={"device": _describe_device(slowest, group.device)}))

    summary = f"{len(hardware.nodes)} device(s) on {len(groups)} node(s)"
    source = f"measured by `geartrain doctor` on {datetime.date.today().isoformat()}"
    if hardware.network is None:
        source += "; the link between nodes is a placeholder"
    else:
        summary += f", {describe_link(hardware.network)} on the slowest link"
    if hardware.within_node is None:
        source += "; the link inside a node is a placeholder"
    else:
        summary += f", {describe_link(hardware.within_node)} inside a node"
    valid_name = re.sub(r"[^A-Za-z0-9_.-]", "-", name).lstrip("_.-") or "measured"
    return cluster.model_copy(update={"name": valid_name, "summary": summary, "source": source, "nodes": tuple(groups)})


def _describe_device(worker: WorkerMeasurement, typical: Device) -> Device:
    """Return the preset of a known GPU, and otherwise the `typical` device with the worker's speed."""
    preset = find_device_preset(worker.device_name) if worker.hardware.has_gpus else None
    if preset is not None:
        return load_device(preset)
    changes = {
        "name": worker.device_name,
        "flops": {dtype: _round(rate) for dtype, rate in worker.flops.items()},
        "power": None,
        "idle_power": None,
        "source": f"FLOP/s and memory: measured; the rest: assumed, as for a typical {typical.name}",
    }
    return typical.model_copy(update=changes)


def _round_links(hardware: Hardware) -> Hardware:
    def round_link(link: MeasuredLink) -> MeasuredLink:
        return MeasuredLink(latency=_round(link.latency), bandwidth=_round(link.bandwidth))

    within_node = None if hardware.within_node is None else round_link(hardware.within_node)
    return replace(hardware, links=tuple(map(round_link, hardware.links)), within_node=within_node)


def _round(value: float) -> float:
    """Keep three digits. More would be noise, and make the file hard to read."""
    return float(f"{value:.3g}")
