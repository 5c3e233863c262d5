"""Cost model of DeepSpeed's ZeRO engine, whose buffers and collectives differ from those of FSDP.

    stage 1    full parameters and gradients; buckets are all-reduced in the last backward pass
    stage 2    full parameters; buckets are all-reduced in every backward pass, and a rank keeps its partition
    stage 3    partitioned parameters, gathered as they are needed; buckets are reduce-scattered

Every stage has fp32 master weights, and casts the gradients of a rank's partition to fp32 for the optimizer step.

Source: Rajbhandari et al. 2020, arXiv 1910.02054. The sizes are DeepSpeed's defaults, with `overlap_comm`.
"""

from __future__ import annotations

from collections.abc import Hashable, Sequence

from geartrain.common.op_cost import host_device_copy_cost, host_optimizer_step_cost
from geartrain.core.layout import CollectiveKind, MeshAxes
from geartrain.simulator.graph.nodes import Allocate, AsyncHostOp, MeshCollective, WaitEvent
from geartrain.simulator.graph.parameter_sync import GraphNodeRecorder, ParameterSyncModel
from geartrain.simulator.graph.partitioned_model import FSDPUnitSpec, PartitionedModel

_REDUCE_BUCKET_NUMEL = 500_000_000  # reduce_bucket_size; allocated in full, however small the model is
_MAX_LIVE_NUMEL = 1_000_000_000  # stage3_max_live_parameters and stage3_max_reuse_distance
_SUB_GROUP_NUMEL = 1_000_000_000  # sub_group_size, the elements that stage 3 updates at a time
_MASTER_SIZE = 4


class ZeROSyncModel(ParameterSyncModel):
    """DeepSpeed's ZeRO stages 0 to 3, with or without offloading, on a single pipeline stage."""

    def __init__(self, model: PartitionedModel, stage: int, out: GraphNodeRecorder) -> None:
        super().__init__(model, stage, out)
        if not model.layout.precision.reduce_dtype:
            self._reduce_size = self._param_size
        plan = model.layout.default
        # On one rank nothing is sharded, so only offloading tells the stages apart.
        is_alone = not plan.optim_shard
        self._offloads_optimizer = plan.cpu_offload
        self._offloads_parameters = (
            plan.cpu_offload and model.framework.offloads_parameters and (is_alone or bool(plan.param_shard))
        )
        self._partitions_parameters = bool(plan.param_shard) or self._offloads_parameters
        self._partitions_gradients = bool(plan.grad_shard) or (is_alone and plan.cpu_offload)
        self._partition_numel = sum(unit.grad_numel for unit in self._units)
        self._trainable_numel = sum(unit.grad_numel * unit.num_shards for unit in self._units)
        self.kept_for_backward = self._last_units_within(_MAX_LIVE_NUMEL)

    def _last_units_within(self, numel: int) -> set[FSDPUnitSpec]:
        units = set()
        for unit in reversed(self._units):
            numel -= unit.numel * unit.num_shards
            if numel < 0:
                break
            units.add(unit)
        return units

    def _state_per_master_byte(self) -> float:
        if self._workload.recipe.optimizer == "adamw8bit":  # whose state does not follow the dtype of the weights
            return self._workload.optimizer_state * self._stored_size / _MASTER_SIZE
        return self._workload.optimizer_state

    def begin_step(self) -> None:
        out = self._out
        shard_bytes = sum(unit.shard_bytes(self._param_size) for unit in self._units)
        if self._offloads_parameters:
            self.host["parameters"] = shard_bytes
        elif self._partitions_parameters:
            out.allocate("parameters", "parameters", shard_bytes)
        else:
            full_bytes = sum(unit.shard_bytes(self._param_size) * unit.num_shards for unit in self._units)
            out.allocate("parameters", "parameters", full_bytes)

        master_bytes = self._partition_numel * _MASTER_SIZE
        optimizer_bytes = round(master_bytes * (1 + self._state_per_master_byte()))
        if self._offloads_optimizer:
            self.host["optimizer"] = optimizer_bytes
            self.host["gradients"] = master_bytes + self._partition_numel * self._param_size
        else:
            out.allocate("optimizer", "optimizer", optimizer_bytes)

        if self._partitions_parameters:
            out.allocate("bucket", "buckets", _REDUCE_BUCKET_NUMEL * self._reduce_size)
            self._allocate_gradient_partition("partition")

    def _allocate_gradient_partition(self, name: str) -> None:
        if not self._offloads_optimizer:
            self._out.allocate(name, "gradients", self._partition_numel * self._param_size)

    def unshard(self, unit: FSDPUnitSpec, upcoming: Sequence[FSDPUnitSpec]) -> None:
        if not self._partitions_parameters:
            return
        for gathered in (unit, *upcoming[:1]):
            self._start_gather(gathered)
        if ("gather", unit) in self._out.live_buffers:
            self._out.nodes.append(WaitEvent(("gather", unit)))
            self._out.free(("gather", unit))
            # Each parameter is copied out of the buffer of its module's all-gather.
            nbytes = unit.shard_bytes(self._param_size) * unit.num_shards
            self._add_memory_bound_op(2 * nbytes, kernels=2 * len(unit.parameters))

    def _start_gather(self, unit: FSDPUnitSpec) -> None:
        out = self._out
        if ("parameters", unit) in out.live_buffers:
            return
        shard_bytes = unit.shard_bytes(self._param_size)
        nbytes = shard_bytes * unit.num_shards
        out.allocate(("parameters", unit), "unsharded blocks", nbytes)
        event: Hashable = None
        if self._offloads_parameters:
            event = ("gather", unit)
            out.nodes.append(AsyncHostOp(host_device_copy_cost(shard_bytes), "copy to device", event))
        if unit.plan.optim_shard:
            gather = MeshCollective("all_gather", unit.plan.optim_shard, nbytes, self._param_size)
            self._start_collective(gather, ("gather", unit), event)
            event = ("gather", unit)
        if event:
            out.allocate(event, "unsharded blocks", 0)

    def after_forward(self, unit: FSDPUnitSpec) -> None:
        if unit not in self.kept_for_backward:
            self._out.free(("parameters", unit))

    def begin_backward(self) -> None:
        if not self._partitions_parameters:  # two, so that one is filled while the other is reduced
            self._out.allocate("buckets", "buckets", 2 * _REDUCE_BUCKET_NUMEL * self._reduce_size)

    def after_backward(self, unit: FSDPUnitSpec, last: bool) -> None:
        out = self._out
        out.free(("parameters", unit))
        numel = unit.grad_numel * unit.num_shards
        if not numel:
            return
        accumulates = "accumulated" in out.live_buffers
        if not self._partitions_gradients:
            out.allocate(("gradients", unit), "gradients", numel * self._param_size)
        if accumulates:
            kept_numel = unit.grad_numel if self._partitions_gradients else numel
            self._add_memory_bound_op(3 * kept_numel * self._param_size, "add", len(unit.trainable))
        if last or self._partitions_gradients:
            self._reduce_gradients(unit, accumulates)

    def _reduce_gradients(self, unit: FSDPUnitSpec, accumulates: bool) -> None:
        out = self._out
        nbytes = unit.grad_numel * unit.num_shards * self._reduce_size
        # The gradients are copied into a bucket, divided, and flattened once more for the collective.
        self._add_memory_bound_op(6 * nbytes, kernels=2 * len(unit.trainable))
        out.allocate("flattened", "buckets", min(self._trainable_numel, _REDUCE_BUCKET_NUMEL) * self._reduce_size)
        if self._partitions_gradients:
            self._allocate_gradient_partition("partition")
            if accumulates and not self._partitions_parameters:
                self._allocate_gradient_partition("new partition")

        kind: CollectiveKind = "reduce_scatter" if self._partitions_parameters else "all_reduce"
        shard_bytes = unit.grad_numel * self._reduce_size
        event: Hashable = None
        for collective in (
            MeshCollective(kind, unit.plan.optim_shard, nbytes, self._reduce_size),
            MeshCollective("all_reduce", unit.replica_axes, shard_bytes, self._reduce_size),
        ):
            if collective.axes:
                self._start_collective(collective, ("reduction", unit), event)
                event = ("reduction", unit)
        if self._offloads_optimizer:
            copy = host_device_copy_cost(unit.grad_numel * _MASTER_SIZE)
            out.nodes.append(AsyncHostOp(copy, "copy to host", ("reduction", unit), event))
            event = ("reduction", unit)
        if event:
            out.allocate(event, "buckets", 0)

    def after_microbatch(self) -> None:
        out = self._out
        for unit in self._units:
            if ("reduction", unit) in out.live_buffers:
                out.nodes.append(WaitEvent(("reduction", unit)))
                out.free(("reduction", unit))
        out.free("buckets", "flattened", "new partition")
        out.allocate("accumulated", "gradients", 0)  # marks that later micro-batches add to the gradients

    def end_step(self) -> None:
        out = self._out
        out.free(*(("gradients", unit) for unit in self._units))
        self._allocate_gradient_partition("partition")
        self._all_reduce_scalars(1)
        numel = self._partition_numel
        if self._offloads_optimizer:
            out.nodes.append(host_optimizer_step_cost(numel * _MASTER_SIZE, self._state_per_master_byte()))
            if not self._offloads_parameters:
                out.nodes.append(host_device_copy_cost(numel * self._param_size))
        else:
            # The gradients are flattened, and that copy is cast to fp32.
            updated_numel = min(numel, _SUB_GROUP_NUMEL) if self._partitions_parameters else numel
            out.nodes.append(Allocate("temporaries", updated_numel * (self._param_size + _MASTER_SIZE)))
            self._add_memory_bound_op(numel * (3 * self._param_size + 3 * _MASTER_SIZE), kernels=3)
            self._add_optimizer_step(numel, 1)
        if not self._partitions_parameters:
            self._gather_updated_weights()

    def _gather_updated_weights(self) -> None:
        numel_by_axes: dict[MeshAxes, int] = {}
        for unit in self._units:
            axes = unit.plan.optim_shard
            numel_by_axes[axes] = numel_by_axes.get(axes, 0) + unit.grad_numel * unit.num_shards
        for axes, numel in numel_by_axes.items():
            self._add_collective("all_gather", axes, numel, self._param_size)
