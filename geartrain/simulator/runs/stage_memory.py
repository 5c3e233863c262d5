"""Fits the default pipeline stages of a real training into the memory that its workers have available.

It takes the most balanced split that fits. Balancing memory instead would slow down pipelines that fit anyway.
"""

from __future__ import annotations

import math
import re
from collections.abc import Sequence
from dataclasses import replace

import psutil
import torch

from geartrain.checkpoint.files import CheckpointMetadata
from geartrain.common.resource_limits import available_memory_bytes
from geartrain.core.job_shape import JobShape
from geartrain.core.strategy import Strategy
from geartrain.runtime.launch.launch import LaunchedJob
from geartrain.simulator.cluster.device import load_device
from geartrain.simulator.cluster.files import LOCAL_CLUSTER_NAME
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.compute.models import ComputeModel
from geartrain.simulator.graph.pipeline_partition import MemoryBudget, balanced_split_points
from geartrain.simulator.memory import usable_memory
from geartrain.simulator.workload.spec import Workload
from geartrain.strategies.model_parallel.megatron import Megatron
from geartrain.strategies.model_parallel.parallel import Parallel
from geartrain.strategies.model_parallel.pipeline import Pipeline

_TYPICAL_GPU = "a100-sxm4-80gb"  # only its overheads are used, which are the same for all GPUs


def has_default_stages(strategy: Strategy) -> bool:
    """Return whether `strategy` may be a pipeline, and leaves the split points to geartrain."""
    return isinstance(strategy, Parallel | Pipeline | Megatron) and strategy.pp != 1 and not strategy.split_points


def measure_available_memory(launch: LaunchedJob, device_type: str, num_workers: int) -> list[int]:
    """Return the bytes that each worker can allocate on its device. All processes of the launch must call this."""
    topology = launch.topology
    if topology is None:
        if device_type == "cuda":  # asking for the free memory would leave a context of this process on every GPU
            return [torch.cuda.get_device_properties(index).total_memory for index in range(num_workers)]
        return [_available_host_memory() // num_workers] * num_workers

    if launch.rank >= num_workers:
        available = 0
    elif device_type == "cuda":
        index = topology.cuda_index_by_rank[launch.rank]
        available, _ = torch.cuda.mem_get_info(index)
        available += max(0, torch.cuda.memory_reserved(index) - torch.cuda.memory_allocated(index))
    else:
        machines = topology.machine_by_rank[:num_workers]
        available = _available_host_memory() // machines.count(machines[launch.rank])
    return launch.all_gather(available)[:num_workers]


def _available_host_memory() -> int:
    available = available_memory_bytes()
    return int(psutil.virtual_memory().available) if available is None else available


def fit_stages(
    strategy: Strategy,
    workload: Workload,
    placement: Placement,
    batch: int,
    compute_model: ComputeModel,
    available: Sequence[int],
    device_type: str,
) -> Strategy:
    """Return a resolved pipeline with the fastest split that fits, or else with the one that comes closest.

    Args:
        available: The result of `measure_available_memory`. A cluster description can only lower it.
    """
    if not isinstance(strategy, Parallel | Pipeline | Megatron) or not strategy.split_points:
        return strategy
    num_workers = placement.num_workers
    parallel = strategy if isinstance(strategy, Parallel) else strategy.parallel(num_workers)
    layout = replace(parallel, split_points=None).layout(num_workers)

    capacities = []
    for rank, memory in enumerate(available):
        device = placement.device(rank)
        if placement.cluster.name != LOCAL_CLUSTER_NAME:
            memory = min(memory, device.memory)
        elif device_type == "cuda":
            device = load_device(_TYPICAL_GPU)
        capacities.append(usable_memory(device.model_copy(update={"memory": memory}), len(layout.axes)))

    job = JobShape(nodes=placement.nodes[:num_workers], batch=batch, speeds=placement.speeds)
    microbatch_size = math.ceil(max(job.local_batch_sizes(strategy.data_shard)) / layout.num_microbatches)
    per_round = math.ceil(layout.num_microbatches / layout.pipeline_rounds)
    if layout.schedule == "gpipe":
        in_flight = [per_round] * layout.pp
    elif layout.schedule == "1f1b":
        in_flight = [min(per_round, layout.pp - stage) for stage in range(layout.pp)]
    else:  # the other schedules keep about as many on each stage as 1F1B does on the first
        in_flight = [min(per_round, layout.pp)] * layout.pp

    budget = MemoryBudget(capacities, microbatch_size, in_flight)
    num_chunks = parallel.pp * parallel.virtual_stages
    points = balanced_split_points(workload, layout, num_chunks, placement, compute_model, parallel.framework, budget)
    return replace(strategy, split_points=points)


def with_saved_stages(launch: LaunchedJob, strategy: Strategy, checkpoint: CheckpointMetadata | None) -> Strategy:
    """Return a resolved pipeline with the checkpoint's split points, if the checkpoint cannot be split anew.

    The available memory differs at every start, which must not prevent resuming. All processes must call this.
    """
    saved = ""
    if checkpoint is not None and (checkpoint.is_partial or not checkpoint.layout_independent):
        saved = str(checkpoint.run.get("strategy"))
    match = re.search(r"split_points=([^,]+)", launch.on_rank_zero(lambda: saved))
    if match is None or not isinstance(strategy, Parallel | Pipeline | Megatron) or not strategy.split_points:
        return strategy
    if match[1].count("+") != str(strategy.split_points).count("+"):  # the checkpoint's own check reports that
        return strategy
    return replace(strategy, split_points=match[1])
