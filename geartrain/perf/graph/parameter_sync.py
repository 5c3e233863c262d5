"""Cost model of a pipeline stage's parameter all-gathers, gradient reductions and optimizer step."""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Sequence
from dataclasses import dataclass, field
from functools import cached_property, lru_cache
from itertools import islice

from geartrain.perf.compute.host_work import (
    disk_transfer_cost,
    host_device_copy_cost,
    host_memory_copy_cost,
    host_optimizer_step_cost,
)
from geartrain.perf.compute.models import OpCost, optimizer_step_op_cost
from geartrain.perf.graph.block_passes import BlockSharding, shard_and_fuse_layers
from geartrain.perf.graph.kernel_sharding import find_matmul, numel_per_sample
from geartrain.perf.graph.nodes import (
    Allocate,
    AsyncCollective,
    AsyncHostOp,
    CollectiveKind,
    GraphNode,
    MeshCollective,
    WaitEvent,
)
from geartrain.perf.graph.partitioned_model import FSDPUnitSpec, PartitionedModel, RankLocalModelBlock
from geartrain.perf.graph.two_level_collectives import expand_two_level_collective
from geartrain.perf.layout import MeshAxes, exclude_axes

_ELEMENT_SIZES: dict[str | None, int] = {"fp32": 4, "bf16": 2, "fp16": 2}
_UNSHARDED_MEMORY_CATEGORY = "unsharded blocks"
_NUM_ALL_REDUCED_SCALARS = 5
"""Number of scalars, such as the loss, that are all-reduced after backward, besides one flag per parameter."""


@dataclass
class GraphNodeRecorder:
    """Collects the operations of a modeled training step, allocating and freeing each named buffer only once."""

    nodes: list[GraphNode] = field(default_factory=list)
    live_buffers: dict[Hashable, Allocate] = field(default_factory=dict)

    def allocate(self, name: Hashable, category: str, nbytes: int) -> None:
        """Record the allocation of a named device buffer, unless it is already allocated."""
        if name not in self.live_buffers:
            self.nodes.append(self.live_buffers.setdefault(name, Allocate(category, nbytes)))

    def free(self, *names: Hashable) -> None:
        """Record the release of the named device buffers, skipping any that are not allocated."""
        for name in names:
            if buffer := self.live_buffers.pop(name, None):
                self.nodes.append(Allocate(buffer.category, -buffer.nbytes))


class ParameterSyncModel:
    """Base class for cost models of how parameters, gradients and optimizer state are stored and communicated.

    Attributes:
        host: Bytes per category in host memory.
    """

    def __init__(self, model: PartitionedModel, stage: int, out: GraphNodeRecorder) -> None:
        self._model = model
        self._stage = stage
        self._out = out
        self._units = model.stage_fsdp_units(stage)
        self._workload = model.workload
        self._layout = model.layout
        self._stored_size = model.workload.element_size
        self._param_size = _ELEMENT_SIZES.get(model.layout.precision.param_dtype, model.workload.compute_element_size)
        reduce_dtype = model.layout.precision.reduce_dtype or model.framework.reduce_dtype
        self._reduce_size = _ELEMENT_SIZES.get(reduce_dtype, self._stored_size)
        self.host = Counter[str]()

    def begin_step(self) -> None:
        """Record the memory that persists between training steps, such as parameters and optimizer state."""

    def unshard(self, unit: FSDPUnitSpec, upcoming: Sequence[FSDPUnitSpec]) -> None:
        """Record the all-gather of an FSDP unit's parameters, and the prefetch of the next `upcoming` units."""

    def after_forward(self, unit: FSDPUnitSpec) -> None:
        """Reshard an FSDP unit after forward, unless backward needs it at once."""

    def allocates_gradients(self, unit: FSDPUnitSpec) -> bool:
        """Return whether the next backward pass creates new gradients, rather than adding to existing ones."""
        return False

    def record_gradient_memory(self, block: RankLocalModelBlock, root: FSDPUnitSpec) -> None:
        """Record the memory of the gradients that a block's backward pass has produced."""

    def after_backward(self, unit: FSDPUnitSpec, last: bool) -> None:
        """Reshard an FSDP unit and reduce its gradients. `last` marks the step's last micro-batch."""

    def end_step(self) -> None:
        """Complete the gradient reduction and run the optimizer."""

    def _add_collective(self, kind: CollectiveKind, axes: MeshAxes, numel: int, size: int) -> None:
        if axes and numel:
            self._out.nodes.append(MeshCollective(kind, axes, numel * size, size))

    def _add_memory_bound_op(self, nbytes: float, op: str = "copy", kernels: int = 1) -> None:
        if nbytes:
            self._out.nodes.append(OpCost(op, 0.0, nbytes, self._workload.dtype, kernels))

    def _reduce_tied_gradients(self) -> None:
        tied = {name for block in self._workload.blocks for name in block.tied_parameters}
        holders = dict[str, set[int]]()
        numels = dict[str, int]()
        for index, chunk in enumerate(self._model.chunks):
            for parameter in (parameter for parameter in chunk.root_unit.trainable if parameter.name in tied):
                holders.setdefault(parameter.name, set()).add(index % self._layout.pp)
                numels[parameter.name] = chunk.root_unit.shard_numel(parameter)
        for stages in sorted({tuple(sorted(stages)) for stages in holders.values()}):
            if len(stages) > 1 and self._stage in stages:
                nbytes = self._stored_size * sum(numels[name] for name in holders if holders[name] == set(stages))
                self._out.nodes.append(MeshCollective("all_reduce", ("pp",), nbytes, self._stored_size, stages))

    def _all_reduce_step_scalars(self, count: int) -> None:
        if axes := exclude_axes(self._layout.axes, self._model.unreduced_axes):
            stages = tuple(range(self._layout.pp)) if "pp" in axes else ()
            size = max(4, self._stored_size)
            self._out.nodes.append(MeshCollective("all_reduce", axes, size * count, size, stages))

    def _add_optimizer_step(self, numel: int, tensors: int) -> None:
        """Add the cost of an on-device optimizer step over `numel` parameter elements to the modeled step."""
        workload = self._workload
        if "optimizer" in self._model.framework.fused:
            self._add_memory_bound_op(numel * self._stored_size, "squares")  # the gradient norm
            passes = 4 + 2 * workload.optimizer_state  # the fourth reads the new weights to cast them
            self._add_memory_bound_op(numel * (passes * self._stored_size + self._param_size), "update")
        elif numel:
            self._out.nodes.append(optimizer_step_op_cost(workload, numel, tensors))
            self._out.allocate("update", "temporaries", self._optimizer_temporary_bytes(numel))

    def _optimizer_temporary_bytes(self, numel: int) -> int:
        memory = self._workload.memory
        return round(memory.update * numel / self._workload.num_parameters) if memory else 0


class DistributedOptimizerSyncModel(ParameterSyncModel):
    """Megatron-LM's distributed optimizer: full 16-bit parameters and gradients, and sharded master weights."""

    def begin_step(self) -> None:
        hold = self._out.allocate
        trained = sum(unit.grad_numel for unit in self._units)
        hold("parameters", "parameters", sum(u.shard_bytes(self._param_size) * u.num_shards for u in self._units))
        hold("gradients", "gradients", self._reduce_size * sum(u.grad_numel * u.num_shards for u in self._units))
        hold("optimizer", "optimizer", round(trained * self._stored_size * (1 + self._workload.optimizer_state)))
        for unit in self._units_with_comm_overlap:
            nbytes = unit.grad_numel * unit.num_shards * self._param_size
            if unit.plan.optim_shard:
                gather = MeshCollective("all_gather", unit.plan.optim_shard, nbytes, self._param_size)
                self._out.nodes.append(AsyncCollective(gather, ("gather", unit)))
                hold(("gather", unit), "parameters", 0)
        # A matmul that accumulates its weight gradient in place hands autograd a placeholder, cached for each shape.
        splits = {
            block.sharding for chunk in self._model.chunks[self._stage :: self._layout.pp] for block in chunk.blocks
        }
        matmuls = (find_matmul(item.layer) for split in splits for item in shard_and_fuse_layers(split))
        shapes = {matmul.shapes[-2] for matmul in matmuls if matmul}
        hold("placeholders", "temporaries", self._param_size * sum(map(numel_per_sample, shapes)))

    @cached_property
    def _units_with_comm_overlap(self) -> list[FSDPUnitSpec]:
        """The parameter groups whose collectives overlap with compute: those of the model's blocks, if enabled."""
        root = self._model.chunks[self._stage].root_unit
        return [
            unit for unit in self._units if self._model.framework.dp_overlap and unit.grad_numel and unit is not root
        ]

    def unshard(self, unit: FSDPUnitSpec, upcoming: Sequence[FSDPUnitSpec]) -> None:
        if ("gather", unit) in self._out.live_buffers:
            self._out.nodes.append(WaitEvent(("gather", unit)))
            self._out.free(("gather", unit))

    def record_gradient_memory(self, block: RankLocalModelBlock, root: FSDPUnitSpec) -> None:
        numel, tensors = _count_separately_accumulated_gradients(block.sharding)
        self._add_memory_bound_op(numel * (self._param_size + 2 * self._reduce_size), "add", tensors)
        if self._model.framework.keeps_microbatch_gradients:
            self._out.allocate(("new", block), "gradients", numel * self._param_size)
            if chunk := next((chunk for chunk in self._model.chunks if chunk.blocks[0] is block), None):
                self._out.free(*(("new", finished) for finished in chunk.blocks))

    def after_backward(self, unit: FSDPUnitSpec, last: bool) -> None:
        if last and unit in self._units_with_comm_overlap:
            previous: Hashable = None
            for collective in self._gradient_collectives(unit.plan.optim_shard, unit.replica_axes, unit.grad_numel):
                self._out.nodes.append(AsyncCollective(collective, ("reduction", unit), previous))
                previous = "reduction", unit

    def _gradient_collectives(self, shards: MeshAxes, replicas: MeshAxes, shard_numel: int) -> list[MeshCollective]:
        nbytes = shard_numel * self._reduce_size
        collectives = [
            MeshCollective("reduce_scatter", shards, nbytes * self._layout.size(shards), self._reduce_size),
            MeshCollective("all_reduce", replicas, nbytes, self._reduce_size),
        ]
        return [collective for collective in collectives if collective.axes and nbytes]

    def end_step(self) -> None:
        buffers = Counter[tuple[MeshAxes, MeshAxes]]()
        touched = 0
        for unit in self._units:
            reduced = unit.plan.optim_shard or unit.replica_axes
            touched += unit.grad_numel * unit.num_shards * (3 if reduced else 1)  # zeroing and scaling
            if unit not in self._units_with_comm_overlap:
                buffers[unit.plan.optim_shard, unit.replica_axes] += unit.grad_numel
            elif reduced:
                self._out.nodes.append(WaitEvent(("reduction", unit)))
        self._add_memory_bound_op(touched * self._reduce_size, "merge")
        for (shards, replicas), numel in buffers.items():
            self._out.nodes += self._gradient_collectives(shards, replicas, numel)
        self._reduce_tied_gradients()
        self._all_reduce_step_scalars(1)
        self._add_optimizer_step(sum(unit.grad_numel for unit in self._units), len(buffers))
        for (shards, _), numel in buffers.items():
            self._add_collective("all_gather", shards, numel * self._layout.size(shards), self._param_size)


@lru_cache(maxsize=512)
def _count_separately_accumulated_gradients(split: BlockSharding) -> tuple[int, int]:
    """Return the elements and tensors of a block's gradients that need their own kernel to be accumulated."""
    in_matmul = "grad_accumulation" in split.framework.fused
    layers = [
        item.layer
        for item in shard_and_fuse_layers(split)
        if not (in_matmul and (item.role == "experts" or find_matmul(item.layer)))
    ]
    numels = [parameter.numel for layer in layers for parameter in layer.parameters]
    return sum(numels), len(numels)


class FSDPSyncModel(ParameterSyncModel):
    """Cost model of FSDP2 (`fully_shard`), with master weights sharded like the optimizer state.

    In a pipeline, PyTorch keeps units unsharded throughout the schedule and reduces gradients after it.

    Args:
        staging_copy: Whether the backend copies the buffer of an all-gather or reduce-scatter, as Gloo does.
    """

    def __init__(self, model: PartitionedModel, stage: int, out: GraphNodeRecorder, staging_copy: bool) -> None:
        super().__init__(model, stage, out)
        self._staging_copy = staging_copy
        self._pipelined = model.layout.pp > 1

    def begin_step(self) -> None:
        for unit in self._units:
            trained = unit.grad_numel * self._stored_size
            optimizer = round(trained * self._workload.optimizer_state)
            if unit.plan.cpu_offload:
                self.host.update(parameters=unit.shard_bytes(self._stored_size), gradients=trained, optimizer=optimizer)
                self.host.update(temporaries=self._optimizer_temporary_bytes(unit.grad_numel))
            else:
                self._out.nodes.append(Allocate("parameters", unit.shard_bytes(self._stored_size)))
                self._out.nodes.append(Allocate("optimizer", optimizer))
        if self._layout.nvme_path:  # which updates one parameter at a time
            largest = max((unit.shard_numel(p) for unit in self._units for p in unit.trainable), default=0)
            self.host["optimizer"] = round(largest * self._stored_size * self._workload.optimizer_state)
            self.host["temporaries"] = self._optimizer_temporary_bytes(largest)
        if self._layout.delayed_update:  # the previous step's update, with its own weights and gradients
            self._out.nodes += [AsyncHostOp(op, "optimizer", "update") for op in self._host_optimizer_step_ops()]
            self.host["delayed update"] = 2 * self.host["gradients"]

    def _host_optimizer_step_ops(self) -> list[OpCost]:
        nbytes = self.host["gradients"]
        state = self._workload.optimizer_state
        disk = [disk_transfer_cost(round(2 * state * nbytes))] if self._layout.nvme_path else []
        return [host_optimizer_step_cost(nbytes, state), *disk]

    def unshard(self, unit: FSDPUnitSpec, upcoming: Sequence[FSDPUnitSpec]) -> None:
        out = self._out
        if ("parameters", unit) not in out.live_buffers:
            self._start_param_all_gather(unit)
            nbytes = unit.shard_bytes(self._param_size) * unit.num_shards
            if unit.plan.optim_shard:
                out.nodes.append(WaitEvent(("gather", unit)))
                self._add_memory_bound_op(2 * nbytes)
            elif unit.plan.cpu_offload:
                out.nodes.append(WaitEvent(("copy", unit)))
            out.free(("staging", unit))
            if not (unit.plan.optim_shard or unit.plan.cpu_offload):  # only master weights need a copy
                nbytes = unit.grad_numel * self._param_size if self._param_size != self._stored_size else 0
            out.allocate(("parameters", unit), _UNSHARDED_MEMORY_CATEGORY, nbytes)
            out.free(("gather", unit))
        # Without an all-gather, `fully_shard` does not prefetch offloaded parameters. geartrain's worker adds that.
        if unit.plan.optim_shard or (unit.plan.cpu_offload and self._model.framework.is_eager):
            for other in islice((other for other in upcoming if other.needs_all_gather), self._layout.overlap.prefetch):
                self._start_param_all_gather(other)

    def _start_collective(self, collective: MeshCollective, event: Hashable, after: Hashable = None) -> None:
        self._out.nodes += expand_two_level_collective(AsyncCollective(collective, event, after), self._layout)

    def _start_param_all_gather(self, unit: FSDPUnitSpec) -> None:
        out = self._out
        plan = unit.plan
        size = self._param_size
        if ("parameters", unit) in out.live_buffers or ("gather", unit) in out.live_buffers:
            return
        axes = plan.optim_shard if self._pipelined else plan.param_shard or plan.optim_shard
        copied, copied_bytes = (("copy", unit), unit.shard_bytes(self._stored_size)) if plan.cpu_offload else (None, 0)
        if copied:
            out.nodes.append(AsyncHostOp(host_device_copy_cost(copied_bytes), "copy to device", copied))
        self._add_memory_bound_op(unit.grad_numel * (self._stored_size + size) if size != self._stored_size else 0)
        if (outer := exclude_axes(plan.optim_shard, axes)) and ("group shard", unit) not in out.live_buffers:
            out.allocate(("group shard", unit), "parameters", unit.numel * self._layout.size(outer) * size)
            self._add_collective("all_gather", outer, unit.numel * self._layout.size(outer), size)
        nbytes = unit.shard_bytes(size) * unit.num_shards if axes else copied_bytes
        out.allocate(("gather", unit), _UNSHARDED_MEMORY_CATEGORY, nbytes)
        if axes:
            self._add_memory_bound_op(2 * unit.numel * size)
            out.allocate(("staging", unit), _UNSHARDED_MEMORY_CATEGORY, nbytes * self._staging_copy)
            self._start_collective(MeshCollective("all_gather", axes, nbytes, size), ("gather", unit), copied)

    def after_forward(self, unit: FSDPUnitSpec) -> None:
        if self._should_reshard(unit) and unit.plan.reshard_after_forward:
            self._out.free(("parameters", unit))

    def _should_reshard(self, unit: FSDPUnitSpec) -> bool:
        return not self._pipelined and bool(unit.plan.param_shard or (unit.plan.cpu_offload and unit.num_shards == 1))

    def allocates_gradients(self, unit: FSDPUnitSpec) -> bool:
        return ("accumulated", unit) not in self._out.live_buffers or self._param_size != self._reduce_size

    def record_gradient_memory(self, block: RankLocalModelBlock, root: FSDPUnitSpec) -> None:
        for unit in filter(self.allocates_gradients, block.units):
            self._out.allocate(("new", unit), "gradients", unit.grad_numel * unit.num_shards * self._param_size)
        for parameter in block.root_parameters if self.allocates_gradients(root) else ():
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
            out.free(("new", unit), *(parameter.name for parameter in unit.trainable))
            out.allocate(("accumulated", unit), "gradients", numel * self._reduce_size)

    def _reduce_gradients(self, unit: FSDPUnitSpec, last: bool) -> None:
        out = self._out
        plan = unit.plan
        size = self._reduce_size
        axes = plan.optim_shard if self._pipelined else plan.grad_shard or plan.optim_shard
        full = unit.grad_numel * unit.num_shards * size
        shard = unit.grad_numel * size
        if not full:
            return
        if axes:
            self._wait_for_reduce_scatter()
            out.allocate("reduce-scatter", _UNSHARDED_MEMORY_CATEGORY, full * (1 + self._staging_copy))
        cast = unit.grad_numel * (self._param_size + size) if self._param_size != size else 0
        self._add_memory_bound_op(2 * full if axes or unit.replica_axes else cast)
        out.free(("new", unit), ("accumulated", unit), *(parameter.name for parameter in unit.trainable))
        kept = full // self._layout.size(axes)
        self._add_memory_bound_op(3 * kept if ("reduced", unit) in out.live_buffers else 0, "add")
        out.allocate(("reduced", unit), "gradients", 0 if plan.cpu_offload else kept * self._stored_size // size)
        if axes:
            self._start_collective(MeshCollective("reduce_scatter", axes, full, size), "reduce-scatter")
        previous: Hashable = "reduce-scatter" if axes else None
        across_groups = MeshCollective("reduce_scatter", exclude_axes(plan.optim_shard, axes), kept, size)
        for collective in (across_groups, MeshCollective("all_reduce", unit.replica_axes, shard, size)) if last else ():
            if collective.axes:
                self._start_collective(collective, ("reduction", unit), previous)
                previous = "reduction", unit
                out.allocate(previous, "gradients", 0)
        if plan.cpu_offload:
            self._start_gradient_offload(unit, after="reduce-scatter" if axes else None)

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
        for unit in self._units if self._pipelined else ():
            out.free(("parameters", unit))
            self._reduce_gradients(unit, last=True)
        self._wait_for_gradient_offload()
        self._wait_for_reduce_scatter()
        for unit in self._units:
            if ("reduction", unit) in out.live_buffers:
                out.nodes.append(WaitEvent(("reduction", unit)))
            out.free(("group shard", unit), ("reduced", unit))
        on_device = [unit for unit in self._units if not unit.plan.cpu_offload]
        numel = sum(unit.grad_numel for unit in on_device)
        out.allocate("gradients", "gradients", numel * self._stored_size)
        self._reduce_tied_gradients()
        self._all_reduce_step_scalars(_NUM_ALL_REDUCED_SCALARS + len(self._workload.parameters))
        self._add_optimizer_step(numel, sum(len(unit.trainable) for unit in on_device))
        if self._layout.delayed_update:
            out.nodes += [WaitEvent("update"), host_memory_copy_cost(self.host["gradients"])]
        elif self.host:
            out.nodes += self._host_optimizer_step_ops()
