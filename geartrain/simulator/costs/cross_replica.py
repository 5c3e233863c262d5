"""The cost of a strategy, such as DiLoCo, that runs across the replicas of a sharded model.

The step graph covers one replica. The outer strategy's own cost model then sees a workload whose parameters are one
rank's shards and whose forward pass takes as long as the replica's step, on links that all shards have to share.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

from geartrain.common.errors import StrategyError
from geartrain.common.op_cost import OpCost
from geartrain.core.framework import EAGER, FrameworkSpec
from geartrain.core.layout import REPLICATE_AXES, ParallelLayout
from geartrain.core.strategy import Strategy
from geartrain.simulator.cluster.device import Device
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.compute.models import ComputeModel
from geartrain.simulator.costs.model import CostModel
from geartrain.simulator.costs.resolution import resolve_with_costs
from geartrain.simulator.graph.cost import layout_cost
from geartrain.simulator.graph.partitioned_model import PartitionedModel, partition_workload
from geartrain.simulator.step_cost import Cost
from geartrain.simulator.workload.spec import Layer, ParameterSpec, Workload

_REPLICA_LAYER_NAME = "replica"


def workload_of_local_shards(model: PartitionedModel, stage: int) -> Workload:
    """Describe one rank's parameter shards on pipeline stage `stage` as a zero-FLOP model, to estimate their traffic.

    This is the input for estimating the cost of synchronizing those shards across replicas.
    """
    parameters: list[ParameterSpec] = []
    for unit in model.stage_fsdp_units(stage):
        for parameter in unit.trainable:
            shape = parameter.shape
            if shape:
                rows = -(-shape[0] // unit.num_shards)  # the first rank's shard is the largest
                shape = (rows, *shape[1:])
            index = len(parameters)
            parameters.append(ParameterSpec(f"{_REPLICA_LAYER_NAME}.shard{index}", shape, index))
    full = model.workload
    return Workload(
        name=full.name,
        source=full.source,
        layers=(Layer(name=_REPLICA_LAYER_NAME, parameters=tuple(parameters), num_kernels=0, num_backward_kernels=0),),
        dtype=full.dtype,
        gradient_dtype=full.gradient_dtype,
        element_size=full.element_size,
        optimizer_state=full.optimizer_state,
        update_flop=0.0,
        update_traffic=0.0,
        update_kernels=0,
    )


@dataclass(frozen=True)
class _ReplicaStepComputeModel(ComputeModel):
    """Compute-time model that treats the whole training step of a sharded replica as one forward operation."""

    base: ComputeModel
    step_time: float

    def seconds(self, op_cost: OpCost, device: Device) -> float:
        if op_cost.name == f"{_REPLICA_LAYER_NAME} forward":
            return self.step_time
        return self.base.seconds(op_cost, device)


def sharded_replicas_step_cost(
    replicate: Strategy,
    workload: Workload,
    layout: ParallelLayout,
    placement: Placement,
    batch: int,
    compute_model: ComputeModel,
    framework: FrameworkSpec = EAGER,
) -> Cost:
    """Estimate the mean step cost of a sharded model whose replicas are synchronized by the strategy `replicate`.

    See `layout_cost` for the other arguments.
    """
    if not CostModel.of(replicate).is_analytical:
        raise StrategyError(
            f"replicate={replicate} cannot be predicted, because {replicate.name} has no analytical model.\n"
            "  simulate it with `geartrain compare`"
        )
    inner = layout_cost(workload, layout, placement, batch, compute_model, framework, REPLICATE_AXES)
    model = partition_workload(workload, layout, framework, REPLICATE_AXES)
    sent = list(inner.sent)
    outers = list[Cost]()
    all_groups = layout.groups(REPLICATE_AXES)
    for stage in range(layout.pp):
        groups = layout.groups(REPLICATE_AXES, stage)
        replicas = placement.subgroup(groups[0], all_groups)
        # The outer cost model divides by the device's speed, which the inner step already includes.
        slowest_speed = min(replicas.speed(rank) for rank in replicas.representative_ranks)
        replica_compute = _ReplicaStepComputeModel(compute_model, inner.step_time * slowest_speed)
        shards = workload_of_local_shards(model, stage)
        resolved = resolve_with_costs(replicate, shards, replicas, batch, replica_compute)
        stage_cost = CostModel.of(resolved).step_cost(shards, replicas, batch, replica_compute)
        outers.append(stage_cost)
        for group in groups:
            for index, rank in enumerate(group):
                sent[rank] += stage_cost.sent[index]
    outer = max(outers, key=lambda cost: cost.step_time)
    memory = dict(inner.memory)
    host = dict(inner.host)
    # The outer strategy's own state lives where the shards do.
    state = host if layout.default.cpu_offload else memory
    for category in outer.memory:
        if category not in ("parameters", "gradients", "optimizer", "activations"):
            state[category] = state.get(category, 0) + max(cost.memory.get(category, 0) for cost in outers)
    for category in {category for cost in outers for category in cost.host}:
        host[category] = host.get(category, 0) + max(cost.host.get(category, 0) for cost in outers)
    return replace(
        inner,
        compute=inner.compute + outer.compute - inner.step_time,  # the outer compute includes the whole inner step
        codec=outer.codec,
        wait=outer.wait,
        exposed_communication=inner.exposed_communication + outer.exposed_communication,
        hidden_communication=inner.hidden_communication + outer.hidden_communication,
        sent=tuple(sent),
        memory=memory,
        host=host,
        notes=(*inner.notes, f"{replicate} runs across the replicas, on each rank's shards", *outer.notes),
    )
