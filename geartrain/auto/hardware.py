"""Measures real nodes and their links, and describes them as a cluster for the strategies' cost models."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass

import psutil
import torch
from torch import nn

from geartrain.auto.choice import list_values
from geartrain.auto.links import MeasuredLink, gather_numbers, measure_node_links, measure_pairs, slowest_link
from geartrain.common.units import format_bandwidth, format_time
from geartrain.core.context import Context
from geartrain.core.gradients.buckets import trainable_parameters
from geartrain.core.gradients.sparse_gradients import modules_with_sparse_gradients
from geartrain.core.membership import Members
from geartrain.simulator.cluster.device import Device, load_device
from geartrain.simulator.cluster.files import local_cluster
from geartrain.simulator.cluster.overrides import LinkOverride, NodeOverride, Overrides
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.cluster.spec import Cluster, Host, LinkSpec, NodeGroup, Star
from geartrain.simulator.compute.models import ComputeModel, step_times
from geartrain.simulator.workload.spec import Layer, ParameterSpec, Workload

LOOPBACK = MeasuredLink(latency=20e-6, bandwidth=2.5e9)
"""Stands for links within a machine that were not measured."""

_LINK_NOISE = 1.5
"""Measured links within this factor of the slowest one count as equal to it."""

_TYPICAL_GPU = "a100-sxm4-80gb"
"""Gives the ratio of a codec's time to a step's, which hardly depends on the model of GPU."""

_DTYPE_NAMES = {torch.float16: "fp16", torch.bfloat16: "bf16", torch.float64: "fp64"}


@dataclass(frozen=True, kw_only=True)
class Hardware:
    """What is known of the machines. It is equal on all of them, and so is the choice that follows from it.

    Attributes:
        nodes: The node of each worker.
        step_times: Each worker's seconds for forward and backward, or None if they were not measured.
        samples: The mean number of samples in that time.
        has_gpus: Whether all workers compute on GPUs.
        memory: Bytes of the smallest device.
        node_memories: The same for each node, if they were asked.
        links: The link of each node, if there are several and they were measured.
        within_node: The slowest link within a node, or None if none was measured.
        is_step_estimated: Whether this node's step time comes from its speed at multiplying matrices.
    """

    nodes: tuple[int, ...]
    step_times: tuple[float, ...] | None = None
    samples: float = 1.0
    memory: int
    has_gpus: bool
    node_memories: tuple[int, ...] = ()
    links: tuple[MeasuredLink, ...] = ()
    within_node: MeasuredLink | None = None
    is_step_estimated: bool = False

    @property
    def network(self) -> MeasuredLink | None:
        """The slowest link between nodes."""
        return slowest_link(self.links) if self.links else None

    @property
    def device(self) -> Device:
        """A typical device with the memory of these. `with_step_times` gives it their speed."""
        device = load_device(_TYPICAL_GPU) if self.has_gpus else local_cluster().nodes[0].device
        return device.model_copy(update={"memory": max(1, self.memory)})

    def cluster(self) -> Cluster:
        """Return the nodes on one switch."""
        device = self.device
        host = None if self.has_gpus else Host(source="the devices compute in host memory")
        groups = []
        for position, (node, count) in enumerate(sorted(Counter(self.nodes).items())):
            if self.node_memories:
                device = device.model_copy(update={"memory": max(1, self.node_memories[position])})
            groups.append(NodeGroup(name=f"node{node}", count=1, device=device, devices_per_node=count, host=host))
        slowest = self.network or LOOPBACK
        faster_links = []
        for position, link in enumerate(self.links):
            if link.bandwidth > _LINK_NOISE * slowest.bandwidth or _LINK_NOISE * link.latency < slowest.latency:
                faster_links.append(LinkOverride(node=position, bandwidth=link.bandwidth, latency=link.latency))
        return Cluster(
            name="measured",
            source="measured",
            nodes=tuple(groups),
            topology=Star(link=_link_spec(slowest), intra_node=_link_spec(self.within_node or LOOPBACK)),
            overrides=Overrides(links=tuple(faster_links)),
        )

    def describe(self) -> str:
        """Return what was measured, as in "19 Mbit/s and 1 ms between 2 nodes; they compute a step in ..."."""
        num_nodes = len(set(self.nodes))
        link = self.network or self.within_node
        parts = []
        if link is not None:
            ends = f"{num_nodes} nodes" if self.network else f"{len(self.nodes)} workers"
            parts.append(f"{describe_link(link)} between {ends}")
        if self.step_times is not None:
            seconds = _slowest_by_node(self.nodes, self.step_times)
            verb = "are estimated to compute" if self.is_step_estimated else "compute"
            parts.append(f"they {verb} a step in {list_values([format_time(each) for each in seconds.values()])}")
        else:
            parts.append("the step is estimated, since the model is too large to time it on one device")
        return "; ".join(parts)


def describe_link(link: MeasuredLink) -> str:
    """Return a text like "19 Mbit/s and 1 ms"."""
    return f"{format_bandwidth(link.bandwidth)} and {format_time(link.latency)}"


def _link_spec(link: MeasuredLink) -> LinkSpec:
    return LinkSpec(bandwidth=link.bandwidth, latency=link.latency)


def _slowest_by_node(nodes: Sequence[int], seconds: Sequence[float]) -> dict[int, float]:
    slowest: dict[int, float] = {}
    for node, own in sorted(zip(nodes, seconds, strict=True)):
        slowest[node] = own
    return slowest


# --- measuring ---


def measure_hardware(ctx: Context, members: Members, step_time: float | None, samples: int, memory: int) -> Hardware:
    """Measure the links between the members, and gather what each knows of itself. All call this at the same point.

    Args:
        step_time: This worker's seconds for forward and backward on `samples` samples, if it has timed them.
        memory: The bytes that its device has for training.
    """
    ranks_by_node: dict[int, list[int]] = {}
    for rank, node in enumerate(members.nodes):
        ranks_by_node.setdefault(node, []).append(rank)
    links = measure_node_links(ctx, members)
    neighbors = [(ranks[0], ranks[-1]) for ranks in ranks_by_node.values() if len(ranks) > 1]
    within_node = None
    if neighbors:
        within_node = slowest_link(list(measure_pairs(ctx, members, neighbors).values()))

    own = [step_time or 0.0, samples, memory, ctx.device.type == "cuda"]
    seconds, all_samples, memories, has_gpus = zip(*gather_numbers(ctx, members, own), strict=True)
    return Hardware(
        nodes=members.nodes,
        step_times=seconds if all(seconds) else None,
        samples=sum(all_samples) / len(all_samples),
        memory=int(min(memories)),
        has_gpus=all(has_gpus),
        node_memories=tuple(int(min(memories[rank] for rank in ranks)) for _, ranks in sorted(ranks_by_node.items())),
        links=links,
        within_node=within_node,
    )


def device_memory(device: torch.device, workers_on_node: int) -> int:
    """Return the bytes of a worker's GPU, or its part of the node's memory."""
    if device.type == "cuda":
        return torch.cuda.get_device_properties(device).total_memory
    total: int = psutil.virtual_memory().total
    return total // workers_on_node


def memory_for_exchange(ctx: Context, model: nn.Module) -> int:
    """Return the bytes for what an `untraced_workload` knows of: weights, gradients, moments and the strategy's."""
    memory = device_memory(ctx.device, ctx.nodes.count(ctx.nodes[ctx.rank]))
    if ctx.has_own_gpu:
        known = 4 * sum(parameter.nbytes for parameter in trainable_parameters(model))
        memory -= max(0, torch.cuda.max_memory_allocated(ctx.device) - known)
    return memory


# --- from measurements to the inputs of a cost model ---


def with_step_times(cluster: Cluster, hardware: Hardware, workload: Workload, compute_model: ComputeModel) -> Placement:
    """Place the workers on `cluster`, at the speeds for which the cost models give the measured step times."""
    placement = Placement(cluster, len(hardware.nodes))
    if hardware.step_times is None:
        return placement
    speeds = []
    for node, seconds in _slowest_by_node(hardware.nodes, hardware.step_times).items():
        device = cluster.node(node)[0].device
        predicted = step_times(workload, device, hardware.samples, compute_model)
        speeds.append(NodeOverride(node=node, speed=(predicted.total - predicted.update) / seconds))
    overrides = cluster.overrides.model_copy(update={"nodes": tuple(speeds)})
    return Placement(cluster.model_copy(update={"overrides": overrides}), len(hardware.nodes))


def untraced_workload(model: nn.Module, device: Device, seconds_per_sample: float) -> Workload:
    """Describe a model by its parameters alone. Each takes its share of the time of forward and backward."""
    trained = [(name, parameter) for name, parameter in model.named_parameters() if parameter.requires_grad]
    _, largest = max(trained, key=lambda item: item[1].numel())
    dtype = _DTYPE_NAMES.get(largest.dtype, "fp32")
    if dtype not in device.flops:
        dtype = "fp32"
    numel = sum(parameter.numel() for _, parameter in trained)
    flop_per_element = seconds_per_sample * device.peak_flops_for_dtype(dtype) / numel
    layers = []
    for index, (name, parameter) in enumerate(trained):
        flop = flop_per_element * parameter.numel()
        layer = Layer(
            name=name.rpartition(".")[0],
            parameters=(ParameterSpec(name, tuple(parameter.shape), index),),
            forward_flop=flop / 3,
            backward_flop=2 * flop / 3,
        )
        layers.append(layer)
    return Workload(
        name=type(model).__name__,
        source="its parameters",
        layers=tuple(layers),
        dtype=dtype,
        element_size=largest.element_size(),
        optimizer_state=2.0,
        sparse_gradient_modules=modules_with_sparse_gradients(model),
    )
