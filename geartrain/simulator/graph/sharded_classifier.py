"""Cost model of a classifier head whose linear layers are sharded over all data-parallel ranks."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace

from geartrain.common.op_cost import OpCost
from geartrain.core.layout import ParallelLayout, ShardedHead
from geartrain.core.splits import even_split_size
from geartrain.simulator.compute.models import backward_op_cost, forward_op_cost, optimizer_step_op_cost
from geartrain.simulator.graph.kernel_sharding import (
    find_matmul,
    has_batch_dim,
    is_matmul,
    numel_per_sample,
    shard_layer,
)
from geartrain.simulator.graph.nodes import Allocate, AsyncCollective, GraphNode, MeshCollective, WaitEvent
from geartrain.simulator.workload.spec import UNUSED_PARAMS_LAYER, Kernel, Layer, Workload
from geartrain.simulator.workload.transforms import ELEMENT_SIZES


def classifier_linear_names(workload: Workload) -> tuple[str, ...]:
    """Return the names of the trainable linear layers that end a model and take `(batch, features)` inputs."""
    names = list[str]()
    for layer in reversed(workload.layers):
        if layer.name == UNUSED_PARAMS_LAYER:
            continue
        matmul = find_matmul(layer)
        if matmul and layer.parameters and matmul.shapes[-1][0] == (0, 1):
            names.insert(0, layer.name)
        elif matmul or any(len(parameter.shape) > 1 for parameter in layer.parameters):
            break
    return tuple(names)


def separate_classifier_head_costs(workload: Workload, head: ShardedHead) -> tuple[Workload, tuple[Layer, ...]]:
    """Return the model's costs with those of the classifier head and later layers zeroed, and the original layers."""
    start = [layer.name for layer in workload.layers].index(head.layers[0])
    head_layers = workload.layers[start:]
    layers = list(workload.layers[:start])
    for layer in head_layers:  # their parameters stay, for the memory and the optimizer step
        layers.append(Layer(name=layer.name, parameters=layer.parameters, num_kernels=0, num_backward_kernels=0))
    return replace(workload, layers=tuple(layers)), head_layers


class ShardedClassifierGraphBuilder:
    """Builds the kernels and collectives of all forward and backward rounds of a sharded classifier head.

    Args:
        layers: The unsharded layers, from the first linear layer of `layout.head` to the loss.
    """

    def __init__(self, workload: Workload, layout: ParallelLayout, layers: Sequence[Layer]) -> None:
        assert layout.head is not None
        self._workload = workload
        self._head = layout.head
        self._axes = layout.axes
        self._num_ranks = layout.world_size
        self._matmuls: dict[str, Kernel] = {}  # of the sharded layers, with their unsharded shapes
        self._layers = []
        self._shard_numel = 0
        for layer in layers:
            local = layer
            matmul = find_matmul(layer)
            if matmul and layer.name in self._head.layers:
                self._matmuls[layer.name] = matmul
                local = shard_layer(layer, "columns", self._num_ranks)
            self._layers.append(local)
            self._shard_numel += sum(parameter.numel for parameter in local.parameters)
        first_backward = [kernel for kernel in layers[0].backward_kernels if is_matmul(kernel)]
        self._input_requires_grad = any(has_batch_dim(kernel.shapes[-1]) for kernel in first_backward)

    def build(self, local_batch: int) -> Iterator[GraphNode]:
        """Yield the sharded classifier head's operations. Each sub-batch overlaps with its neighbors' transfers."""
        global_batch = self._head.global_batch or local_batch * self._num_ranks
        local_batches = [even_split_size(global_batch, self._num_ranks, rank) for rank in range(self._num_ranks)]
        rounds = self._head.rank_batch_sizes_by_round(local_batches)
        exchanges = [self._input_collective(index, max(samples)) for index, samples in enumerate(rounds)]
        gradient_bytes = self._shard_numel * self._workload.element_size
        buffer_bytes = exchanges[0].nbytes * min(3, len(rounds))  # this round's, the next, and a gradient in flight
        yield MeshCollective("all_gather", self._axes, 16 * self._num_ranks, 8)  # batch sizes and the dropout seed
        yield Allocate("gradients", gradient_bytes)
        yield Allocate("activations", buffer_bytes)
        yield AsyncCollective(exchanges[0], ("head input", 0))
        for index, samples in enumerate(rounds):
            yield WaitEvent(("head input", index))
            if index + 1 < len(rounds):
                yield AsyncCollective(exchanges[index + 1], ("head input", index + 1))
            yield from self._forward_backward_nodes(sum(samples))
            if self._input_requires_grad:
                if index > 0:
                    yield WaitEvent("head gradient")
                yield AsyncCollective(_backward_collective(exchanges[index]), "head gradient")
            yield from self._optimizer_or_grad_accumulation_nodes(index, len(rounds))
        if self._input_requires_grad:
            yield WaitEvent("head gradient")
        yield Allocate("gradients", -gradient_bytes)
        yield Allocate("activations", -buffer_bytes)

    def _input_collective(self, round_index: int, samples_per_sender: int) -> MeshCollective:
        matmul = self._matmuls[self._head.layers[0]]
        element_size = ELEMENT_SIZES[matmul.dtypes[-3]]
        nbytes = samples_per_sender * numel_per_sample(matmul.shapes[-3]) * element_size
        if self._head.exchange == "broadcast":
            return MeshCollective("broadcast", self._axes, nbytes, element_size, root=round_index)
        return MeshCollective("all_gather", self._axes, self._num_ranks * nbytes, element_size)

    def _output_all_gather(self, matmul: Kernel, samples: int) -> MeshCollective:
        element_size = ELEMENT_SIZES[matmul.dtypes[-1]]
        padded_features = -(-numel_per_sample(matmul.shapes[-1]) // self._num_ranks) * self._num_ranks
        return MeshCollective("all_gather", self._axes, samples * padded_features * element_size, element_size)

    def _forward_backward_nodes(self, samples: int) -> Iterator[GraphNode]:
        saved_bytes = round(samples * sum(layer.activation for layer in self._layers))
        yield Allocate("activations", saved_bytes)
        for layer in self._layers:
            yield forward_op_cost(self._workload, layer, samples)
            if layer.name in self._matmuls:
                yield self._output_all_gather(self._matmuls[layer.name], samples)
        for layer in reversed(self._layers):
            if layer.name in self._matmuls:
                yield _backward_collective(self._output_all_gather(self._matmuls[layer.name], samples))
            yield backward_op_cost(self._workload, layer, samples)
        yield Allocate("activations", -saved_bytes)

    def _optimizer_or_grad_accumulation_nodes(self, round_index: int, num_rounds: int) -> Iterator[GraphNode]:
        workload = self._workload
        if self._head.update_every_round:
            yield MeshCollective("all_reduce", self._axes, 8, 8)  # the round's loss weight
            if round_index + 1 < num_rounds:  # the step's optimizer node accounts for the last update
                yield optimizer_step_op_cost(workload, self._shard_numel)
        elif round_index:
            num_tensors = sum(len(layer.parameters) for layer in self._layers)
            yield OpCost("add", 0.0, 3 * self._shard_numel * workload.element_size, workload.dtype, num_tensors)


def _backward_collective(forward: MeshCollective) -> MeshCollective:
    """Return the collective that sums the gradients of a broadcast or an all-gather."""
    if forward.kind == "broadcast":
        return forward._replace(kind="reduce")
    return forward._replace(kind="reduce_scatter")


def with_global_batch(layout: ParallelLayout, global_batch: int) -> ParallelLayout:
    """Return a layout with a sharded head for a step of `global_batch` samples."""
    assert layout.head is not None
    return replace(layout, head=replace(layout.head, global_batch=global_batch))
