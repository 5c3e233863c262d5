"""Cost model of the gradient buckets and the optimizer step of an unsharded layout."""

from __future__ import annotations

from collections.abc import Hashable, Sequence

from geartrain.core.gradients.bucket_plan import DEFAULT_BUCKET_SIZE, assign_buckets
from geartrain.core.layout import exclude_axes
from geartrain.simulator.graph.block_passes import build_layer_backwards
from geartrain.simulator.graph.nodes import Allocate, MeshCollective, Subgraph, WaitEvent
from geartrain.simulator.graph.parameter_sync import GraphNodeRecorder, ParameterSyncModel
from geartrain.simulator.graph.partitioned_model import FSDPUnitSpec, PartitionedModel, RankLocalModelBlock
from geartrain.simulator.workload.spec import ParameterSpec
from geartrain.strategies.model_parallel.layout.pipeline_schedules import ActionKind


class BucketedSyncModel(ParameterSyncModel):
    """Data parallelism as in `ddp`: the last backward pass copies each gradient into a bucket that is all-reduced.

    Buckets start in order, each as soon as it is full. Without replicas there are none, and gradients stay where
    autograd puts them. The formulas of `DDPCostModel` and `SingleCostModel` describe the same steps.
    """

    def __init__(self, model: PartitionedModel, stage: int, out: GraphNodeRecorder) -> None:
        super().__init__(model, stage, out)
        self._replica_axes = exclude_axes(self._layout.replica_axes(), model.unreduced_axes)
        self._buckets: list[list[ParameterSpec]] = []
        if self._replica_axes:
            parameters = self._workload.parameters
            sizes = [parameter.numel * self._stored_size for parameter in parameters]
            for indices in assign_buckets(sizes, [0] * len(sizes), DEFAULT_BUCKET_SIZE):
                self._buckets.append([parameters[index] for index in indices])
        self._in_bucket: set[ParameterSpec] = set()
        self._num_started = 0
        self._loose_gradient_bytes = 0  # of the gradients that are not in a bucket
        self._shared_backwards: dict[Hashable, tuple[Subgraph, int]] = {}  # with the loose bytes that each adds

    def begin_step(self) -> None:
        workload = self._workload
        nodes = self._out.nodes
        nodes.append(Allocate("parameters", sum(unit.shard_bytes(self._stored_size) for unit in self._units)))
        nodes.append(Allocate("optimizer", round(workload.gradient_bytes * workload.optimizer_state)))
        if self._buckets:
            nodes.append(Allocate("gradients", workload.gradient_bytes))

    def unshard(self, unit: FSDPUnitSpec, upcoming: Sequence[FSDPUnitSpec]) -> None:
        if self._workload.casts_whole_model:  # the layers' own kernels make these copies
            self._out.allocate("cast weights", "activations", self._workload.num_parameters * self._param_size)

    def add_block_backward(
        self, block: RankLocalModelBlock, root: FSDPUnitSpec, samples: float, kind: ActionKind, last: bool
    ) -> None:
        out = self._out
        if (last and self._buckets) or block.unsharded.block.tied_parameters:
            self._add_layer_backwards(block, samples, last)
            return
        # Without buckets to fill, identical blocks do the same.
        key = (block.sharding, samples, "accumulated" in out.live_buffers)
        if key not in self._shared_backwards:
            start = len(out.nodes)
            loose_bytes = self._loose_gradient_bytes
            self._add_layer_backwards(block, samples, last)
            self._shared_backwards[key] = (Subgraph(tuple(out.nodes[start:])), self._loose_gradient_bytes - loose_bytes)
            del out.nodes[start:]
            self._loose_gradient_bytes = loose_bytes
        graph, added_bytes = self._shared_backwards[key]
        out.nodes.append(graph)
        self._loose_gradient_bytes += added_bytes

    def _add_layer_backwards(self, block: RankLocalModelBlock, samples: float, last: bool) -> None:
        out = self._out
        own_parameters = self._own_parameters(block)
        tied_names = block.unsharded.block.tied_parameters
        for layer in build_layer_backwards(block.sharding, samples, "B"):
            out.nodes.append(layer.nodes)
            parameters = [own_parameters[parameter.name] for parameter in layer.parameters]
            if parameters:
                out.free(*(("tied", parameter) for parameter in parameters))
                self._add_finished_gradients(parameters, last)
        # A tied weight's partial gradient waits for the backward of the first layer that uses it.
        for parameter in block.unsharded.parameters:
            if parameter.name in tied_names and parameter.index >= 0 and parameter not in own_parameters.values():
                out.allocate(("tied", parameter), "activations", parameter.numel * self._param_size)

    def _own_parameters(self, block: RankLocalModelBlock) -> dict[str, ParameterSpec]:
        """Return the parameters of a block's layers, by their names in the template that identical blocks share."""
        by_template_name = {}
        for item, index in zip(block.unsharded.template.layers, block.unsharded.layer_indices, strict=True):
            for shared, own in zip(item.layer.parameters, self._workload.layers[index].parameters, strict=True):
                by_template_name[shared.name] = own
        return by_template_name

    def _add_finished_gradients(self, parameters: Sequence[ParameterSpec], last: bool) -> None:
        nbytes = self._stored_size * sum(parameter.numel for parameter in parameters)
        accumulates = "accumulated" in self._out.live_buffers
        if accumulates:
            self._add_memory_bound_op(3 * nbytes, "add", len(parameters))
        if not (last and self._buckets):
            if not accumulates:
                self._allocate_loose_gradients(nbytes)
            return
        for parameter in reversed(parameters):
            self._add_memory_bound_op(2 * parameter.numel * self._stored_size)  # the copy into the bucket
        if accumulates:  # otherwise the gradients were only among the layer's temporaries
            self._allocate_loose_gradients(-nbytes)
        self._in_bucket.update(parameters)
        while self._num_started < len(self._buckets) and self._in_bucket.issuperset(self._buckets[self._num_started]):
            self._start_next_bucket()

    def _allocate_loose_gradients(self, nbytes: int) -> None:
        self._out.nodes.append(Allocate("gradients", nbytes))
        self._loose_gradient_bytes += nbytes

    def _start_next_bucket(self) -> None:
        index = self._num_started
        numel = sum(parameter.numel for parameter in self._buckets[index])
        nbytes = numel * self._reduce_size
        if self._reduce_size != self._stored_size:
            self._out.allocate(("cast bucket", index), "gradients", nbytes)
            self._add_memory_bound_op(numel * self._stored_size + nbytes)
        all_reduce = MeshCollective("all_reduce", self._replica_axes, nbytes, self._reduce_size)
        self._start_collective(all_reduce, ("bucket", index))
        self._num_started += 1

    def after_microbatch(self) -> None:
        self._out.free("cast weights")
        self._out.allocate("accumulated", "gradients", 0)  # marks that later micro-batches add to the gradients

    def end_step(self) -> None:
        out = self._out
        workload = self._workload
        while self._num_started < len(self._buckets):  # those with a parameter that got no gradient
            self._start_next_bucket()
        for index in range(len(self._buckets)):
            out.nodes.append(WaitEvent(("bucket", index)))
            cast = out.live_buffers.get(("cast bucket", index))
            if cast is not None:
                self._add_memory_bound_op(cast.nbytes + cast.nbytes // self._reduce_size * self._stored_size)
                out.free(("cast bucket", index))
        if not self._buckets:
            self._allocate_loose_gradients(workload.gradient_bytes - self._loose_gradient_bytes)
        self._all_reduce_loss_statistics()
        self._add_optimizer_step(workload.num_parameters, len(workload.parameters))
