"""Cost model of a pipeline stage's parameter all-gathers, gradient reductions and optimizer step."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Hashable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import cached_property, lru_cache
from itertools import groupby, islice
from operator import attrgetter
from typing import TypeVar

from geartrain.common.op_cost import (
    OpCost,
    disk_transfer_cost,
    host_device_copy_cost,
    host_memory_copy_cost,
    host_optimizer_step_cost,
)
from geartrain.core.layout import BlockPlan, CollectiveKind, MeshAxes, ParallelLayout, exclude_axes
from geartrain.simulator.compute.models import optimizer_step_op_cost
from geartrain.simulator.graph.block_passes import BlockSharding, build_block_subgraph, shard_and_fuse_layers
from geartrain.simulator.graph.kernel_sharding import find_matmul, numel_per_sample
from geartrain.simulator.graph.model_structure import tied_parameter_names
from geartrain.simulator.graph.nodes import (
    NEXT_GATHER,
    Allocate,
    AsyncCollective,
    AsyncHostOp,
    GraphNode,
    MeshCollective,
    Repeat,
    WaitEvent,
)
from geartrain.simulator.graph.partitioned_model import FSDPUnitSpec, PartitionedModel, RankLocalModelBlock
from geartrain.strategies.model_parallel.layout.pipeline_schedules import ActionKind
from geartrain.strategies.model_parallel.layout.two_level_collectives import two_level_chunk_sizes, two_level_phases

_ELEMENT_SIZES: dict[str | None, int] = {"fp32": 4, "bf16": 2, "fp16": 2}
_UNSHARDED_MEMORY_CATEGORY = "unsharded blocks"
_NUM_ALL_REDUCED_SCALARS = 5
"""Number of scalars, such as the loss, that are all-reduced after backward, besides one flag per parameter."""

# Identical blocks get the same object, which is faster to find than to build and to compare.
_shared_op_cost = lru_cache(maxsize=4096)(OpCost)

_BlockOrUnit = TypeVar("_BlockOrUnit", RankLocalModelBlock, FSDPUnitSpec)


@dataclass
class GraphNodeRecorder:
    """Collects the operations of a modeled training step, allocating and freeing each named buffer only once."""

    nodes: list[GraphNode] = field(default_factory=list)
    live_buffers: dict[Hashable, Allocate] = field(default_factory=dict)

    def allocate(self, name: Hashable, category: str, nbytes: int) -> None:
        """Record the allocation of a named device buffer, unless it is already allocated.

        A buffer of 0 bytes serves as a flag. Unlike an attribute, it is part of the key of cached micro-batch passes.
        """
        if name not in self.live_buffers:
            buffer = Allocate(category, nbytes)
            self.live_buffers[name] = buffer
            self.nodes.append(buffer)

    def free(self, *names: Hashable) -> None:
        """Record the release of the named device buffers, skipping any that are not allocated."""
        for name in names:
            buffer = self.live_buffers.pop(name, None)
            if buffer is not None:
                self.nodes.append(Allocate(buffer.category, -buffer.nbytes))

    def each(self, items: Iterable[_BlockOrUnit]) -> Iterator[_BlockOrUnit]:
        """Yield blocks or their units, and repeat what the loop records for a block that stands for several."""
        for copies, group in groupby(items, attrgetter("copies")):
            start = len(self.nodes)
            yield from group
            if copies > 1 and len(self.nodes) > start:
                self.nodes[start:] = [Repeat(tuple(self.nodes[start:]), copies)]


class ParameterSyncModel:
    """Base class for cost models of how parameters, gradients and optimizer state are stored and communicated.

    The builder of a step graph calls its public methods in the order of a training step.

    Attributes:
        host: Bytes per category in host memory.
        kept_for_backward: The units that stay gathered after forward although others like them do not.
    """

    def __init__(self, model: PartitionedModel, stage: int, out: GraphNodeRecorder) -> None:
        self._model = model
        self._stage = stage
        self._out = out
        self._units = model.stage_fsdp_units(stage)
        self._workload = model.workload
        self._layout = model.layout
        # Bytes per element of the master weights, of the parameters in use, and of the gradients in flight.
        self._stored_size = model.workload.element_size
        self._param_size = _ELEMENT_SIZES.get(model.layout.precision.param_dtype, model.workload.compute_element_size)
        reduce_dtype = model.layout.precision.reduce_dtype or model.framework.reduce_dtype
        self._reduce_size = _ELEMENT_SIZES.get(reduce_dtype, self._stored_size)
        self.host = Counter[str]()
        self.kept_for_backward: set[FSDPUnitSpec] = set()

    def begin_step(self) -> None:
        """Record the memory that persists between training steps, such as parameters and optimizer state."""

    def unshard(self, unit: FSDPUnitSpec, upcoming: Sequence[FSDPUnitSpec]) -> None:
        """Record the all-gather of an FSDP unit's parameters, and the prefetch of the next `upcoming` units."""

    def after_forward(self, unit: FSDPUnitSpec) -> None:
        """Reshard an FSDP unit after forward, unless backward needs it at once."""

    def begin_backward(self) -> None:
        """Record the start of a model chunk's backward pass on one micro-batch."""

    def add_block_backward(
        self, block: RankLocalModelBlock, root: FSDPUnitSpec, samples: float, kind: ActionKind, last: bool
    ) -> None:
        """Record a block's backward pass, or one half of it. `last` marks the step's last micro-batch."""
        unit = block.units[0] if block.units else root
        self._out.nodes.append(build_block_subgraph(block.sharding, samples, kind, self._allocates_gradients(unit)))

    def record_gradient_memory(self, block: RankLocalModelBlock, root: FSDPUnitSpec) -> None:
        """Record the memory of the gradients that a block's backward pass has produced."""

    def after_backward(self, unit: FSDPUnitSpec, last: bool) -> None:
        """Reshard an FSDP unit and reduce its gradients. `last` marks the step's last micro-batch."""

    def after_microbatch(self) -> None:
        """Record the end of a model chunk's backward pass on one micro-batch."""

    def end_step(self) -> None:
        """Complete the gradient reduction and run the optimizer."""

    def _allocates_gradients(self, unit: FSDPUnitSpec) -> bool:
        """Return whether the next backward pass creates new gradients, rather than adding to existing ones."""
        return False

    def _gather_event(self, unit: FSDPUnitSpec) -> Hashable:
        """Return the event that says that a unit's parameters have arrived."""
        return NEXT_GATHER if self._model.is_folded else ("gather", unit)

    def _add_collective(self, kind: CollectiveKind, axes: MeshAxes, numel: int, element_size: int) -> None:
        if axes and numel:
            self._out.nodes.append(MeshCollective(kind, axes, numel * element_size, element_size))

    def _start_collective(self, collective: MeshCollective, event: Hashable, after: Hashable = None) -> None:
        self._out.nodes.extend(_expand_two_level_collective(AsyncCollective(collective, event, after), self._layout))

    def _add_memory_bound_op(self, nbytes: float, op: str = "copy", kernels: int = 1) -> None:
        if nbytes:
            self._out.nodes.append(_shared_op_cost(op, 0.0, nbytes, self._workload.dtype, kernels))

    def _reduce_tied_gradients(self) -> None:
        """All-reduce the gradients of tied weights, in one message for each set of stages that hold the same ones."""
        tied = tied_parameter_names(self._workload)
        holders = defaultdict[str, set[int]](set)
        numels = {}
        for index, chunk in enumerate(self._model.chunks):
            for parameter in chunk.root_unit.trainable:
                if parameter.name in tied:
                    holders[parameter.name].add(index % self._layout.pp)
                    numels[parameter.name] = chunk.root_unit.shard_numel(parameter)
        numel_by_stages = Counter[tuple[int, ...]]()
        for name, holding_stages in holders.items():
            numel_by_stages[tuple(sorted(holding_stages))] += numels[name]
        for stages, numel in sorted(numel_by_stages.items()):
            if len(stages) > 1 and self._stage in stages:
                nbytes = numel * self._stored_size
                self._out.nodes.append(MeshCollective("all_reduce", ("pp",), nbytes, self._stored_size, stages))

    def _all_reduce_loss_statistics(self) -> None:
        """Add the message with which geartrain's worker sums the loss and finds the unused parameters."""
        self._all_reduce_scalars(_NUM_ALL_REDUCED_SCALARS + len(self._workload.parameters))

    def _all_reduce_scalars(self, count: int) -> None:
        axes = exclude_axes(self._layout.axes, self._model.unreduced_axes)
        if not axes:
            return
        stages = tuple(range(self._layout.pp)) if "pp" in axes else ()
        element_size = max(4, self._stored_size)
        self._out.nodes.append(MeshCollective("all_reduce", axes, element_size * count, element_size, stages))

    def _add_optimizer_step(self, numel: int, num_tensors: int) -> None:
        """Add the cost of an on-device optimizer step over `numel` parameter elements to the modeled step."""
        workload = self._workload
        if "optimizer" in self._model.framework.fused:
            self._add_memory_bound_op(numel * self._stored_size, "squares")  # the gradient norm
            passes = 4 + 2 * workload.optimizer_state  # the fourth reads the new weights to cast them
            self._add_memory_bound_op(numel * (passes * self._stored_size + self._param_size), "update")
        elif numel:
            self._out.nodes.append(optimizer_step_op_cost(workload, numel, num_tensors))
            self._out.allocate("update", "temporaries", self._optimizer_temporary_bytes(numel))

    def _optimizer_temporary_bytes(self, numel: int) -> int:
        memory = self._workload.memory
        if memory is None:
            return 0
        return round(memory.update * numel / self._workload.num_parameters)


class DistributedOptimizerSyncModel(ParameterSyncModel):
    """Megatron-LM's distributed optimizer: full 16-bit parameters and gradients, and sharded master weights."""

    def begin_step(self) -> None:
        out = self._out
        units = self._units
        parameter_bytes = sum(unit.copies * unit.shard_bytes(self._param_size) * unit.num_shards for unit in units)
        gradient_numel = sum(unit.copies * unit.grad_numel * unit.num_shards for unit in units)
        master_bytes = self._stored_size * sum(unit.copies * unit.grad_numel for unit in units)
        out.allocate("parameters", "parameters", parameter_bytes)
        out.allocate("gradients", "gradients", gradient_numel * self._reduce_size)
        out.allocate("optimizer", "optimizer", round(master_bytes * (1 + self._workload.optimizer_state)))
        for unit in out.each(self._units_with_comm_overlap):
            if unit.plan.optim_shard:
                nbytes = unit.grad_numel * unit.num_shards * self._param_size
                gather = MeshCollective("all_gather", unit.plan.optim_shard, nbytes, self._param_size)
                out.nodes.append(AsyncCollective(gather, self._gather_event(unit)))
                out.allocate(("gather", unit), "parameters", 0)
        out.allocate("placeholders", "temporaries", self._placeholder_gradient_numel() * self._param_size)

    def _placeholder_gradient_numel(self) -> int:
        # A matmul that accumulates its weight gradient in place hands autograd a placeholder, cached for each shape.
        splits: set[BlockSharding] = set()
        for chunk in self._model.stage_chunks(self._stage):
            splits.update(block.sharding for block in chunk.blocks)
        weight_shapes = set()
        for split in splits:
            for item in shard_and_fuse_layers(split):
                matmul = find_matmul(item.layer)
                if matmul:
                    weight_shapes.add(matmul.shapes[-2])
        return sum(numel_per_sample(shape) for shape in weight_shapes)

    @cached_property
    def _units_with_comm_overlap(self) -> Collection[FSDPUnitSpec]:
        """The parameter groups whose collectives overlap with compute: those of the model's blocks, if enabled."""
        if not self._model.framework.dp_overlap:
            return []
        root = self._model.chunks[self._stage].root_unit
        return dict.fromkeys(unit for unit in self._units if unit.grad_numel and unit is not root)  # an ordered set

    def unshard(self, unit: FSDPUnitSpec, upcoming: Sequence[FSDPUnitSpec]) -> None:
        if ("gather", unit) in self._out.live_buffers:
            self._out.nodes.append(WaitEvent(self._gather_event(unit)))
            self._out.free(("gather", unit))

    def record_gradient_memory(self, block: RankLocalModelBlock, root: FSDPUnitSpec) -> None:
        numel, num_tensors = _count_separately_accumulated_gradients(block.sharding)
        self._add_memory_bound_op(numel * (self._param_size + 2 * self._reduce_size), "add", num_tensors)
        if not self._model.framework.keeps_microbatch_gradients:
            return
        self._out.allocate(("new", block), "gradients", numel * self._param_size)
        for chunk in self._model.chunks:
            if chunk.blocks[0] is block:  # the chunk's backward has ended
                for finished in self._out.each(chunk.blocks):
                    self._out.free(("new", finished))

    def after_backward(self, unit: FSDPUnitSpec, last: bool) -> None:
        if last and unit in self._units_with_comm_overlap:
            previous: Hashable = None
            for collective in self._gradient_collectives(unit.plan.optim_shard, unit.replica_axes, unit.grad_numel):
                self._out.nodes.append(AsyncCollective(collective, ("reduction", unit), previous))
                previous = ("reduction", unit)

    def _gradient_collectives(self, shards: MeshAxes, replicas: MeshAxes, shard_numel: int) -> list[MeshCollective]:
        nbytes = shard_numel * self._reduce_size
        collectives = [
            MeshCollective("reduce_scatter", shards, nbytes * self._layout.size(shards), self._reduce_size),
            MeshCollective("all_reduce", replicas, nbytes, self._reduce_size),
        ]
        return [collective for collective in collectives if collective.axes and nbytes]

    def end_step(self) -> None:
        # Units that do not overlap share one flat buffer if they use the same process groups.
        numel_by_buffer = Counter[tuple[MeshAxes, MeshAxes]]()
        touched_numel = 0
        for unit in self._out.each(self._units):
            is_reduced = bool(unit.plan.optim_shard or unit.replica_axes)
            passes = 3 if is_reduced else 1  # one to zero the gradients, and two to scale them
            touched_numel += unit.copies * unit.grad_numel * unit.num_shards * passes
            if unit not in self._units_with_comm_overlap:
                numel_by_buffer[unit.plan.optim_shard, unit.replica_axes] += unit.copies * unit.grad_numel
            elif is_reduced:
                self._out.nodes.append(WaitEvent(("reduction", unit)))
        self._add_memory_bound_op(touched_numel * self._reduce_size, "merge")
        for (shards, replicas), numel in numel_by_buffer.items():
            self._out.nodes.extend(self._gradient_collectives(shards, replicas, numel))
        self._reduce_tied_gradients()
        self._all_reduce_scalars(1)
        self._add_optimizer_step(sum(unit.copies * unit.grad_numel for unit in self._units), len(numel_by_buffer))
        for (shards, _), numel in numel_by_buffer.items():
            self._add_collective("all_gather", shards, numel * self._layout.size(shards), self._param_size)


@lru_cache(maxsize=512)
def _count_separately_accumulated_gradients(split: BlockSharding) -> tuple[int, int]:
    """Return the elements and tensors of a block's gradients that need their own kernel to be accumulated."""
    accumulates_in_matmul = "grad_accumulation" in split.framework.fused
    numels: list[int] = []
    for item in shard_and_fuse_layers(split):
        if accumulates_in_matmul and (item.role == "experts" or find_matmul(item.layer)):
            continue
        numels.extend(parameter.numel for parameter in item.layer.parameters)
    return sum(numels), len(numels)


class FSDPSyncModel(ParameterSyncModel):
    """Cost model of FSDP2 (`fully_shard`), with master weights sharded like the optimizer state.

    In a pipeline, PyTorch keeps units unsharded throughout the schedule and reduces gradients after it.

    A unit's state is the set of its live buffers, each named `(kind, unit)`:

        gather        the output of an all-gather in flight
        parameters    the unsharded parameters, copied out of it
        group shard   parameters gathered across groups, if they are sharded over fewer axes than the optimizer state
        new           the unsharded gradients of the current backward pass
        accumulated   their sum over earlier micro-batches, if it is not reduced yet
        reduced       this rank's shard of the gradients

    Args:
        staging_copy: Whether the backend copies the buffer of an all-gather or reduce-scatter, as Gloo does.
    """

    def __init__(self, model: PartitionedModel, stage: int, out: GraphNodeRecorder, staging_copy: bool) -> None:
        super().__init__(model, stage, out)
        self._staging_copy = staging_copy
        self._pipelined = model.layout.pp > 1
        self._root_units = {chunk.root_unit for chunk in model.chunks}

    def begin_step(self) -> None:
        for unit in self._out.each(self._units):
            gradient_bytes = unit.grad_numel * self._stored_size
            optimizer_bytes = round(gradient_bytes * self._workload.optimizer_state)
            if unit.plan.cpu_offload:
                self.host["parameters"] += unit.copies * unit.shard_bytes(self._stored_size)
                self.host["gradients"] += unit.copies * gradient_bytes
                self.host["optimizer"] += unit.copies * optimizer_bytes
                self.host["temporaries"] += unit.copies * self._optimizer_temporary_bytes(unit.grad_numel)
            else:
                self._out.nodes.append(Allocate("parameters", unit.shard_bytes(self._stored_size)))
                self._out.nodes.append(Allocate("optimizer", optimizer_bytes))
        if self._layout.nvme_path:  # which updates one parameter at a time
            largest = 0
            for unit in self._units:
                for parameter in unit.trainable:
                    largest = max(largest, unit.shard_numel(parameter))
            self.host["optimizer"] = round(largest * self._stored_size * self._workload.optimizer_state)
            self.host["temporaries"] = self._optimizer_temporary_bytes(largest)
        if self._layout.delayed_update:  # the previous step's update, with its own weights and gradients
            for op in self._host_optimizer_step_ops():
                self._out.nodes.append(AsyncHostOp(op, "optimizer", "update"))
            self.host["delayed update"] = 2 * self.host["gradients"]

    def _host_optimizer_step_ops(self) -> list[OpCost]:
        nbytes = self.host["gradients"]
        state = self._workload.optimizer_state
        ops = [host_optimizer_step_cost(nbytes, state)]
        if self._layout.nvme_path:
            ops.append(disk_transfer_cost(round(2 * state * nbytes)))  # read and written back
        return ops

    def unshard(self, unit: FSDPUnitSpec, upcoming: Sequence[FSDPUnitSpec]) -> None:
        if ("parameters", unit) not in self._out.live_buffers:
            self._start_param_all_gather(unit)
            self._finish_param_all_gather(unit)
        # Without an all-gather, `fully_shard` does not prefetch offloaded parameters. geartrain's worker adds that.
        if unit.plan.optim_shard or (unit.plan.cpu_offload and self._model.framework.is_eager):
            gathered = (other for other in upcoming if other.needs_all_gather)
            for other in islice(gathered, self._layout.overlap.prefetch):
                self._start_param_all_gather(other)

    def _inner_axes(self, plan: BlockPlan, shard_axes: MeshAxes) -> MeshAxes:
        """Return the axes of the collective that a unit runs per micro-batch. The others follow once per step."""
        if self._pipelined or not shard_axes:
            return plan.optim_shard
        return shard_axes

    def _start_param_all_gather(self, unit: FSDPUnitSpec) -> None:
        out = self._out
        plan = unit.plan
        size = self._param_size
        if ("parameters", unit) in out.live_buffers or ("gather", unit) in out.live_buffers:
            return
        copy_event = None
        copied_bytes = 0
        if plan.cpu_offload:
            copy_event = ("copy", unit) if plan.optim_shard else self._gather_event(unit)
            copied_bytes = unit.shard_bytes(self._stored_size)
            out.nodes.append(AsyncHostOp(host_device_copy_cost(copied_bytes), "copy to device", copy_event))
        if size != self._stored_size:
            self._add_memory_bound_op(unit.grad_numel * (self._stored_size + size))  # the cast
        axes = self._inner_axes(plan, plan.param_shard)
        outer_axes = exclude_axes(plan.optim_shard, axes)
        if outer_axes and ("group shard", unit) not in out.live_buffers:
            group_numel = unit.numel * self._layout.size(outer_axes)
            out.allocate(("group shard", unit), "parameters", group_numel * size)
            self._add_collective("all_gather", outer_axes, group_numel, size)
        if not axes:
            out.allocate(("gather", unit), _UNSHARDED_MEMORY_CATEGORY, copied_bytes)
            return
        nbytes = unit.shard_bytes(size) * unit.num_shards
        out.allocate(("gather", unit), _UNSHARDED_MEMORY_CATEGORY, nbytes)
        self._add_memory_bound_op(2 * unit.numel * size)  # the copy into the input of the all-gather
        out.allocate(("staging", unit), _UNSHARDED_MEMORY_CATEGORY, nbytes if self._staging_copy else 0)
        self._start_collective(MeshCollective("all_gather", axes, nbytes, size), self._gather_event(unit), copy_event)

    def _finish_param_all_gather(self, unit: FSDPUnitSpec) -> None:
        out = self._out
        nbytes = unit.shard_bytes(self._param_size) * unit.num_shards
        if unit.plan.optim_shard:
            out.nodes.append(WaitEvent(self._gather_event(unit)))
            self._add_memory_bound_op(2 * nbytes)  # the copy out of the all-gather's output
        elif unit.plan.cpu_offload:
            out.nodes.append(WaitEvent(self._gather_event(unit)))
        elif self._param_size != self._stored_size:
            nbytes = unit.grad_numel * self._param_size  # only master weights need a copy
        else:
            nbytes = 0
        out.free(("staging", unit))
        out.allocate(("parameters", unit), _UNSHARDED_MEMORY_CATEGORY, nbytes)
        out.free(("gather", unit))

    def after_forward(self, unit: FSDPUnitSpec) -> None:
        if self._should_reshard(unit) and unit.plan.reshard_after_forward:
            self._out.free(("parameters", unit))

    def _should_reshard(self, unit: FSDPUnitSpec) -> bool:
        if self._pipelined:
            return False
        return bool(unit.plan.param_shard) or (unit.plan.cpu_offload and unit.num_shards == 1)

    def _allocates_gradients(self, unit: FSDPUnitSpec) -> bool:
        # Autograd can add to the sum of earlier micro-batches only if that has the dtype of the parameters.
        return ("accumulated", unit) not in self._out.live_buffers or self._param_size != self._reduce_size

    def record_gradient_memory(self, block: RankLocalModelBlock, root: FSDPUnitSpec) -> None:
        for unit in block.units:
            if self._allocates_gradients(unit):
                self._out.allocate(("new", unit), "gradients", unit.grad_numel * unit.num_shards * self._param_size)
        if self._allocates_gradients(root):  # its gradients appear block by block, and so are named one by one
            for parameter in block.root_parameters:
                if parameter.index >= 0:
                    self._out.allocate(parameter.name, "gradients", parameter.numel * self._param_size)

    def after_backward(self, unit: FSDPUnitSpec, last: bool) -> None:
        out = self._out
        numel = unit.grad_numel * unit.num_shards
        if self._should_reshard(unit) or (last and not self._pipelined):
            out.free(("parameters", unit))
        if ("accumulated", unit) in out.live_buffers:
            self._add_memory_bound_op(numel * (self._param_size + 2 * self._reduce_size), "add", len(unit.trainable))
        if not self._pipelined and (last or unit.plan.grad_shard):
            self._reduce_gradients(unit, last)
        else:
            self._free_new_gradients(unit)
            out.allocate(("accumulated", unit), "gradients", numel * self._reduce_size)

    def _free_new_gradients(self, unit: FSDPUnitSpec) -> None:
        self._out.free(("new", unit))
        if unit in self._root_units:
            self._out.free(*(parameter.name for parameter in unit.trainable))

    def _reduce_gradients(self, unit: FSDPUnitSpec, last: bool) -> None:
        out = self._out
        plan = unit.plan
        size = self._reduce_size
        axes = self._inner_axes(plan, plan.grad_shard)
        full_bytes = unit.grad_numel * unit.num_shards * size
        if not full_bytes:
            return
        if axes:
            self._wait_for_reduce_scatter()
            copies = 2 if self._staging_copy else 1
            out.allocate("reduce-scatter", _UNSHARDED_MEMORY_CATEGORY, full_bytes * copies)
        if axes or unit.replica_axes:
            self._add_memory_bound_op(2 * full_bytes)  # the copy into the input of the collective
        elif self._param_size != size:
            self._add_memory_bound_op(unit.grad_numel * (self._param_size + size))  # the cast
        self._free_new_gradients(unit)
        out.free(("accumulated", unit))

        kept_bytes = full_bytes // self._layout.size(axes)
        if ("reduced", unit) in out.live_buffers:
            self._add_memory_bound_op(3 * kept_bytes, "add")
        device_bytes = 0 if plan.cpu_offload else kept_bytes * self._stored_size // size
        out.allocate(("reduced", unit), "gradients", device_bytes)

        scatter_event = None
        if axes:
            scatter_event = "reduce-scatter"
            self._start_collective(MeshCollective("reduce_scatter", axes, full_bytes, size), scatter_event)
        if last:
            self._start_outer_reductions(unit, exclude_axes(plan.optim_shard, axes), kept_bytes, after=scatter_event)
        if plan.cpu_offload:
            self._start_gradient_offload(unit, after=scatter_event)

    def _start_outer_reductions(self, unit: FSDPUnitSpec, outer_axes: MeshAxes, nbytes: int, after: Hashable) -> None:
        """Reduce a unit's `nbytes` of partly reduced gradients across groups, and then across replicas."""
        size = self._reduce_size
        across_groups = MeshCollective("reduce_scatter", outer_axes, nbytes, size)
        across_replicas = MeshCollective("all_reduce", unit.replica_axes, unit.grad_numel * size, size)
        for collective in (across_groups, across_replicas):
            if collective.axes:
                self._start_collective(collective, ("reduction", unit), after)
                self._out.allocate(("reduction", unit), "gradients", 0)
                after = ("reduction", unit)

    def _start_gradient_offload(self, unit: FSDPUnitSpec, after: Hashable) -> None:
        """Copy a unit's gradients to the host during the next unit's backward, unless the host accumulates them."""
        self._wait_for_gradient_offload()
        nbytes = unit.grad_numel * self._stored_size
        self._out.allocate("gradient copy", _UNSHARDED_MEMORY_CATEGORY, nbytes)
        self._out.nodes.append(AsyncHostOp(host_device_copy_cost(nbytes), "copy to host", "gradient copy", after))
        if unit.plan.grad_shard and self._layout.num_microbatches > 1 and not self._pipelined:
            self._wait_for_gradient_offload()

    def _wait_for_gradient_offload(self) -> None:
        if "gradient copy" in self._out.live_buffers:
            self._out.nodes.append(WaitEvent("gradient copy"))
            self._out.free("gradient copy")

    def _wait_for_reduce_scatter(self) -> None:
        """Keep at most one reduce-scatter in flight, which bounds the memory of their inputs."""
        if "reduce-scatter" in self._out.live_buffers:
            self._out.nodes.append(WaitEvent("reduce-scatter"))
            self._out.free("reduce-scatter")

    def end_step(self) -> None:
        out = self._out
        if self._pipelined:
            for unit in out.each(self._units):
                out.free(("parameters", unit))
                self._reduce_gradients(unit, last=True)
        self._wait_for_gradient_offload()
        self._wait_for_reduce_scatter()
        for unit in out.each(self._units):
            if ("reduction", unit) in out.live_buffers:
                out.nodes.append(WaitEvent(("reduction", unit)))
            out.free(("group shard", unit), ("reduced", unit))

        on_device = [unit for unit in self._units if not unit.plan.cpu_offload]
        numel = sum(unit.copies * unit.grad_numel for unit in on_device)
        out.allocate("gradients", "gradients", numel * self._stored_size)
        self._reduce_tied_gradients()
        self._all_reduce_loss_statistics()
        self._add_optimizer_step(numel, sum(unit.copies * len(unit.trainable) for unit in on_device))
        if self._layout.delayed_update:
            out.nodes.append(WaitEvent("update"))
            out.nodes.append(host_memory_copy_cost(self.host["gradients"]))
        elif self.host:
            out.nodes.extend(self._host_optimizer_step_ops())


def _expand_two_level_collective(node: AsyncCollective, layout: ParallelLayout) -> Iterator[AsyncCollective]:
    """Yield the intra- and inter-group phases of a hierarchical collective, or `node` itself if it has one level."""
    call = node.collective
    size = node.collective.element_size
    chunks = two_level_chunk_sizes(layout, call.axes, call.nbytes // size, size)
    if not chunks:
        yield node
        return
    phases = two_level_phases(call.kind, call.axes)
    for phase, (kind, axes) in enumerate(phases):
        # Across groups, only the shards of the ranks along that axis travel. Within a group, all of them do.
        is_across = axes == call.axes[:1]
        num_shards = layout.size(axes) if is_across else layout.size(call.axes)
        for chunk, numel in enumerate(chunks):
            # A chunk waits only for its own previous phase, so the two levels overlap.
            after = (node.event, phase - 1, chunk) if phase else node.after
            is_last = phase == len(phases) - 1 and chunk == len(chunks) - 1
            event = node.event if is_last else (node.event, phase, chunk)
            yield AsyncCollective(MeshCollective(kind, axes, numel * num_shards * size, size), event, after)
