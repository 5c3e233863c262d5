"""Costs of linear layers that all-gather their sharded weight in slices (`BlockPlan.weight_slices`)."""

from __future__ import annotations

from dataclasses import dataclass, replace

from geartrain.core.layout import CollectiveKind, MeshAxes
from geartrain.core.splits import even_split_size
from geartrain.simulator.graph.kernel_sharding import is_matmul, shard_layer, shard_parameter
from geartrain.simulator.graph.nodes import MeshCollective
from geartrain.simulator.workload.spec import Kernel, Layer, ParameterSpec
from geartrain.simulator.workload.transforms import with_kernels


@dataclass(frozen=True)
class WeightSlicing:
    """The `weights` of a block that are sharded by rows over `axes` and gathered in slices of columns."""

    weights: tuple[ParameterSpec, ...]
    axes: MeshAxes
    num_shards: int
    num_slices: int

    def find_sliced_weight(self, layer: Layer) -> ParameterSpec | None:
        """Return the unsharded weight of `layer` if it is sliced."""
        for weight in self.weights:
            if weight.name == f"{layer.name}.weight":
                return weight
        return None

    def layer_cost_with_sliced_weight(self, layer: Layer, weight: ParameterSpec, element_size: int) -> Layer:
        """Return a linear layer's costs with one matmul per slice, and the memory of one unsharded slice."""
        one_slice = shard_layer(layer, "rows", self.num_slices)
        forward = [self._repeat_matmul_per_slice(kernel) for kernel in one_slice.forward_kernels]
        backward = [self._repeat_matmul_per_slice(kernel) for kernel in one_slice.backward_kernels]
        slice_numel = weight.numel / self.num_slices
        gradient_bytes = 2 * slice_numel * max(4, element_size)  # the slice, and the input of its reduce-scatter
        parameters = list(layer.parameters)
        if weight in parameters:  # a frozen weight is not listed
            parameters[parameters.index(weight)] = shard_parameter(weight, "weights", self.num_shards)
        return replace(
            with_kernels(layer, forward, backward),
            parameters=tuple(parameters),
            forward_held=tuple((slice_numel * element_size, per_sample) for _, per_sample in layer.forward_held),
            backward_held=tuple((gradient_bytes, per_sample) for _, per_sample in layer.backward_held),
        )

    def _repeat_matmul_per_slice(self, kernel: Kernel) -> Kernel:
        if is_matmul(kernel):
            return replace(kernel, count=kernel.count * self.num_slices)
        return kernel

    def collectives(self, kind: CollectiveKind, weight: ParameterSpec, element_size: int) -> list[MeshCollective]:
        """Return one collective for each slice of `weight`."""
        rows, columns = weight.shape
        widths = [even_split_size(columns, self.num_slices, index) for index in range(min(columns, self.num_slices))]
        return [MeshCollective(kind, self.axes, rows * width * element_size, element_size) for width in widths]
