"""Explain why no plan fits in memory: the shortfall, and the changes with which one would."""

from __future__ import annotations

from dataclasses import replace

from geartrain.auto.layout_search.mesh_search import MeshSearch
from geartrain.common.errors import ConfigurationError, InsufficientMemoryError
from geartrain.common.options import Option, join_options
from geartrain.common.units import format_memory
from geartrain.planning.predict.memory_remedy import larger_world_sizes, shortest_path_to_fit
from geartrain.planning.predict.what_if import with_unlimited_nodes
from geartrain.planning.predictor import Predictor
from geartrain.planning.settings import with_settings
from geartrain.planning.types import PlanRequest
from geartrain.simulator.cluster import typical_cluster
from geartrain.simulator.prediction.assumptions import list_caveats
from geartrain.simulator.prediction.prediction import format_memory_use
from geartrain.simulator.prediction.run_spec import RunSpec
from geartrain.simulator.rank_memory import RankMemory
from geartrain.strategies.data_parallel.ddp import DDP

_MAX_LISTED_REJECTIONS = 8


def describe_memory_shortage(memory: RankMemory) -> str:
    """Describe the memory that a rank needs and the capacity available to it."""
    usage = memory.limiting_usage
    required = format_memory(usage.required)
    return f"{memory.role} {memory.rank} needs {required} and {usage.location} has {format_memory(usage.capacity)}"


def weights_and_gradients_fit(request: PlanRequest) -> bool:
    """Return whether the unsharded trainable weights and their gradients alone fit on the cluster's largest device."""
    return 2 * request.workload.gradient_bytes <= max(group.device.memory for group in request.cluster.nodes)


def sharded_state_fits(request: PlanRequest) -> bool:
    """Return whether the trainable weights and the optimizer state alone fit on all devices together."""
    capacity = request.ranks * max(group.device.memory for group in request.cluster.nodes)
    return request.workload.gradient_bytes * (1 + request.workload.optimizer_state) <= capacity


def any_layout_fits(request: PlanRequest) -> bool:
    """Return whether some parallel layout fits in device memory with headroom, and without CPU offloading."""
    if not sharded_state_fits(request):
        return False
    return MeshSearch(Predictor(request), request.ranks, request.batch or request.ranks).any_layout_fits()


def fits_at_all(request: PlanRequest) -> bool:
    """Return whether some parallel layout fits, if only tightly or with CPU offloading."""
    return MeshSearch(Predictor(request), request.ranks, request.batch or request.ranks).fits_at_all()


def no_plan_error(predict: Predictor) -> ConfigurationError:
    """Return the exception to raise when the planner finds no usable configuration.

    It is an `InsufficientMemoryError` if memory is the cause. Otherwise it lists why configurations were rejected.
    """
    request = predict.request
    layouts = MeshSearch(predict, request.ranks, request.batch or request.ranks).predict_lowest_memory_layouts()
    leanest = min(layouts, key=lambda prediction: prediction.peak_memory.required, default=None)
    if leanest is None or leanest.fits:
        reasons = list(dict.fromkeys(predict.rejected.values()))[-_MAX_LISTED_REJECTIONS:]
        uneven = f"no supported layout splits a batch of {request.batch} over {request.ranks} devices; give a multiple"
        listed = "".join(f"\n  {reason}" for reason in reasons or [uneven])
        return ConfigurationError(
            f"no way to train {request.workload.name} on {request.cluster.name} was found:{listed}"
        )
    memory = leanest.peak_memory
    device = leanest.spec.placement().device(memory.rank).name
    message = f"does not fit on {request.ranks} x {device}: the leanest layout needs {format_memory_use(leanest)}"
    return InsufficientMemoryError(message, required_bytes=memory.required, available_bytes=memory.limit or 0)


def plain_run(request: PlanRequest, batch: int) -> RunSpec:
    """Return the job with only the user's own settings, data parallelism and the smallest allowed micro-batch."""
    space = request.layout_space
    spec = request.run_spec(DDP(), request.ranks, max(batch, request.ranks))
    micro_batch = (space.microbatch_size or 1) if space.microbatches else None
    return with_settings(spec, micro_batch, gradient_checkpointing="none" not in space.checkpoints, fused_loss=None)


def with_ways_to_fit(error: InsufficientMemoryError, request: PlanRequest) -> InsufficientMemoryError:
    """Return `error` with the shortest path to a fit on the same devices, and with how many would be enough."""
    spec = plain_run(request, request.batch or request.ranks)
    lines = [str(error), *(f"  {caveat}" for caveat in list_caveats(spec))]
    if remedy := shortest_path_to_fit(spec):
        lines += ["", str(remedy), "", f"It fits with {remedy.format_options(omit=['strategies', 'batch'])}"]
    lines.append(_describe_sufficient_devices(request.with_fused_loss()))
    return InsufficientMemoryError(
        "\n".join(lines), required_bytes=error.required_bytes, available_bytes=error.available_bytes
    )


def _describe_sufficient_devices(request: PlanRequest) -> str:
    """Describe how many devices of the same type, as a power of two, would be needed to hold the model."""
    if request.cluster.server_link is not None:
        return "Each node of an elastic job holds the whole model. To plan a pipeline for torchrun, leave out `server`."
    for ranks in larger_world_sizes(request.ranks):
        cluster = typical_cluster(request.gpu, ranks) if request.gpu else with_unlimited_nodes(request.cluster)
        smallest = ranks * (request.layout_space.microbatch_size or 1)
        batch = request.batch if request.batch and request.batch % smallest == 0 else smallest
        if any_layout_fits(replace(request, cluster=cluster, ranks=ranks, batch=batch)):
            options = [Option("gpu", f"{ranks}x{request.gpu}") if request.gpu else Option("workers", ranks)]
            if request.batch not in (None, batch):
                options.append(Option("batch", batch))
            return f"Unchanged, it fits with {join_options(options)}"
    return "More of these devices would not help."
