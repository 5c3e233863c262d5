"""Collect each rank's host name, cores, memory, load and communication backend."""

from __future__ import annotations

import datetime
import os
import platform
from dataclasses import dataclass

import psutil
import torch
import torch.distributed as dist

from geartrain.core.context import Context


@dataclass(frozen=True)
class RankNodeInfo:
    """Node information collected by one rank.

    Attributes:
        nodes: Node index of every rank.
        host: Host name, used only to distinguish nodes and never written to a file.
        cores, memory: Core count and memory in bytes.
        load: One-minute load average; 0 if unavailable.
        backend: Communication backend.
        versions: PyTorch version and CPU architecture.
        date: Date of the measurement.
    """

    nodes: tuple[int, ...]
    host: str
    cores: int
    memory: int
    load: float
    backend: str
    versions: str
    date: str


def collect_node_info(ctx: Context) -> RankNodeInfo:
    """Return information about the node of this rank."""
    memory = psutil.virtual_memory().total
    return RankNodeInfo(
        nodes=ctx.nodes,
        host=platform.node(),
        cores=os.cpu_count() or 1,
        memory=memory,
        load=_load_average(),
        backend="nccl" if ctx.device.type == "cuda" else str(dist.get_backend(ctx.workers)),
        versions=f"torch {torch.__version__}, {platform.machine()}",
        date=datetime.date.today().isoformat(),
    )


def _load_average() -> float:
    try:
        return os.getloadavg()[0]
    except (AttributeError, OSError):
        return 0.0
