"""Cost model of `spp`: time estimates for the planner, and the analytical cost of a plan.

    compute     a chunk's blocks on the slowest replica, for the largest share of a micro-batch; backward includes
                gradient accumulation
    channel     the concurrent messages of one micro-batch between two chunks, on the cluster's links
    all-reduce  the native all-reduce of a stage's gradients and one scalar, over its replicas
    step        the list-scheduling event loop over these times, then the slowest update

The model ignores link contention between different channels and all-reduces. If micro-batches differ by a sample, it
uses the larger size.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cached_property

from geartrain.distributed import cost_terms
from geartrain.distributed.cost_terms import ComputeModel, Cost, OpCost, Placement, Traffic, Workload
from geartrain.distributed.parallel.uneven_pipeline.list_scheduling import (
    MicrobatchTimes,
    PipelineTimeline,
    StageTransferTimes,
)
from geartrain.distributed.parallel.uneven_pipeline.stage_plan import StagePlan, plan_transfers, split_sample_ranges
from geartrain.perf.cluster.device import Device
from geartrain.perf.comm.transfer_times import native_collective_cost, transfer_time
from geartrain.perf.compute.compute import backward_op_cost, forward_op_cost
from geartrain.perf.graph.pipeline_schedules import ScheduleOp
from geartrain.perf.workload.spec import UNUSED_PARAMS_LAYER, Layer, ParameterSpec


@dataclass(frozen=True, eq=False)
class SPPCostModel:
    """Estimates the time, traffic and memory of a workload's blocks for the pipeline partitioner.

    Args:
        workload: The workload, split into blocks.
        placement: Placement of the workers on the cluster.
        batch: Global batch size in samples.
        num_microbatches: Micro-batches per step.
        compute_model: Estimator of compute times.
    """

    workload: Workload
    placement: Placement
    batch: int
    num_microbatches: int
    compute_model: ComputeModel
    duplex: bool = True  # links of a cluster have two directions

    @property
    def num_blocks(self) -> int:
        return len(self.workload.blocks)

    @property
    def num_devices(self) -> int:
        return self.placement.num_workers

    @property
    def microbatch_size(self) -> int:
        """The number of samples in the largest micro-batch."""
        return -(-self.batch // self.num_microbatches)

    @cached_property
    def layers(self) -> tuple[tuple[Layer, ...], ...]:
        """The layers of each block. A layer in no block, such as the loss, joins the preceding one."""
        layers_by_block: list[list[Layer]] = [[] for _ in self.workload.blocks]
        current = 0
        for layer in self.workload.layers:
            if layer.name == UNUSED_PARAMS_LAYER:
                continue
            owners = [index for index, part in enumerate(self.workload.blocks) if part.contains(layer.name)]
            current = owners[0] if owners else current
            layers_by_block[current].append(layer)
        return tuple(map(tuple, layers_by_block))

    @cached_property
    def parameters(self) -> tuple[tuple[ParameterSpec, ...], ...]:
        """The parameters of each block, including those that get no gradient."""
        parts = self.workload.blocks
        return tuple(tuple(p for p in self.workload.parameters if part.contains(p.name)) for part in parts)

    def numel(self, parts: Sequence[int]) -> int:
        """Return the number of trainable elements in the given blocks."""
        return sum(self._numel_per_block[part] for part in parts)

    @cached_property
    def _numel_per_block(self) -> tuple[int, ...]:
        return tuple(sum(p.numel for p in parameters) for parameters in self.parameters)

    @cached_property
    def _activation_bytes_per_block(self) -> tuple[float, ...]:
        return tuple(sum(layer.activation for layer in layers) for layers in self.layers)

    @cached_property
    def _first_ranks_with_same_device(self) -> tuple[int, ...]:
        """For each worker, the lowest rank with the same device and speed."""
        first = dict[tuple[Device, float], int]()
        kinds = ((self.placement.device(rank), self.placement.speed(rank)) for rank in range(self.num_devices))
        return tuple(first.setdefault(kind, rank) for rank, kind in enumerate(kinds))

    @cached_property
    def _time_cache(self) -> dict[tuple[range, int, int], tuple[float, float]]:
        """Forward and backward seconds by (blocks, rank, samples), cached for the pipeline partition search."""
        return {}

    def compute_times(self, blocks: range, ranks: tuple[int, ...]) -> tuple[float, float]:
        samples = -(-self.microbatch_size // len(ranks))
        times = []
        for rank in sorted({self._first_ranks_with_same_device[rank] for rank in ranks}):
            if (blocks, rank, samples) not in self._time_cache:
                self._time_cache[blocks, rank, samples] = self._forward_backward_seconds(blocks, rank, samples)
            times.append(self._time_cache[blocks, rank, samples])
        return max(times, key=sum)

    def _forward_backward_seconds(self, parts: range, rank: int, samples: int) -> tuple[float, float]:
        """Return the forward and backward seconds of the given blocks on one rank."""
        device, speed, workload = self.placement.device(rank), self.placement.speed(rank), self.workload
        layers = [layer for part in parts for layer in self.layers[part]]
        forward = sum(self.compute_model.seconds(forward_op_cost(workload, layer, samples), device) for layer in layers)
        backward = sum(
            self.compute_model.seconds(backward_op_cost(workload, layer, samples), device) for layer in layers
        )
        return forward / speed, backward / speed + self._grad_accumulation_time(parts, rank)

    def _grad_accumulation_time(self, parts: range, rank: int) -> float:
        """Return the mean seconds per micro-batch spent accumulating gradients."""
        count, numel = sum(len(self.parameters[part]) for part in parts), self.numel(parts)
        nbytes = 3 * numel * self.workload.element_size
        work = OpCost("add", flop=numel, nbytes=nbytes, dtype=self.workload.dtype, num_kernels=count)
        fraction = (self.num_microbatches - 1) / self.num_microbatches
        return fraction * cost_terms.op_time(work, self.placement, rank, self.compute_model) if count else 0.0

    def stage_transfer_times(
        self, cut: int, senders: tuple[int, ...], receivers: tuple[int, ...]
    ) -> StageTransferTimes:
        forward_flows, backward_flows = self._stage_boundary_transfers(cut, senders, receivers, self.microbatch_size)
        latency = max(self.placement.route(source, target).latency for source, target, _ in forward_flows)
        return StageTransferTimes(
            transfer_time(self.placement, forward_flows) - latency,
            transfer_time(self.placement, backward_flows) - latency,
            latency,
        )

    def _stage_boundary_transfers(
        self, cut: int, senders: tuple[int, ...], receivers: tuple[int, ...], samples: int
    ) -> tuple[list[cost_terms.TransferSpec], list[cost_terms.TransferSpec]]:
        """Return one micro-batch's activation and gradient flows between blocks `cut - 1` and `cut`."""
        part, forward_flows, backward_flows = self.workload.blocks[cut - 1], [], []
        for delivery in plan_transfers(samples, len(senders), len(receivers)):
            numel = delivery.samples * part.numel
            forward_flows.append((senders[delivery.sender], receivers[delivery.receiver], numel * part.element_size))
            backward_flows.append(
                (receivers[delivery.receiver], senders[delivery.sender], (numel + 1) * part.element_size)
            )
        return forward_flows, backward_flows

    def all_reduce_time(self, blocks: Sequence[int], ranks: tuple[int, ...]) -> float:
        return self._all_reduce_cost(blocks, ranks)[0]

    def _all_reduce_cost(self, parts: Sequence[int], ranks: tuple[int, ...]) -> tuple[float, tuple[Traffic, ...]]:
        size = self.workload.element_size
        return native_collective_cost(self.placement, "all_reduce", (self.numel(parts) + 1) * size, size, ranks)

    def stage_fits(self, blocks: range, ranks: tuple[int, ...]) -> bool:
        if len(ranks) > self.batch // self.num_microbatches:
            return False  # some replica would have no sample of some micro-batch
        needed = sum(self.memory(blocks, len(ranks)).values())
        return all(needed <= self.placement.device(rank).memory for rank in ranks)

    def memory(self, parts: Sequence[int], replicas: int) -> dict[str, int]:
        """Return a worker's memory in bytes by category, if it holds the full model and all micro-batches at once."""
        size = self.numel(parts) * self.workload.element_size
        samples = self.num_microbatches * -(-self.microbatch_size // replicas)
        activation = sum(self._activation_bytes_per_block[part] for part in parts)
        return {
            "parameters": self.workload.gradient_bytes,
            "gradients": size,
            "optimizer": round(size * self.workload.optimizer_state),
            "activations": round(samples * activation),
        }

    def scheduled_memory(self, plan: StagePlan, stage: int, row: Sequence[ScheduleOp]) -> dict[str, int]:
        """Return a pipeline stage's peak memory in bytes by category, when it runs the passes in `row` in order.

        A micro-batch's activations count only from its forward to its backward pass.
        """
        replicas = len(plan.stages[stage].ranks)
        live = peak = 0.0
        for block in row:
            layers = [layer for part in plan.chunks[block.chunk] for layer in self.layers[part]]
            activation = -(-self.microbatch_size // replicas) * sum(layer.activation for layer in layers)
            live += activation if block.kind == "F" else -activation
            peak = max(peak, live)
        return self.memory(self.stage_blocks(plan, stage), replicas) | {"activations": round(peak)}

    # --- a whole plan -----------------------------------------------------------------------------------------------

    def microbatch_times(self, plan: StagePlan) -> MicrobatchTimes:
        """Return the compute, transfer and all-reduce times of a plan."""
        work = [self.compute_times(parts, plan.ranks_of(chunk)) for chunk, parts in enumerate(plan.chunks)]
        channels = tuple(
            self.stage_transfer_times(parts.stop, plan.ranks_of(chunk), plan.ranks_of(chunk + 1))
            for chunk, parts in enumerate(plan.chunks[:-1])
        )
        sums = tuple(
            self.all_reduce_time(self.stage_blocks(plan, stage), s.ranks) for stage, s in enumerate(plan.stages)
        )
        forward, backward = zip(*work, strict=True)
        return MicrobatchTimes(
            forward=forward, backward=backward, channels=channels, all_reduce_times=sums, duplex=self.duplex
        )

    def stage_blocks(self, plan: StagePlan, stage: int) -> list[int]:
        """Return the indices of all blocks in a stage."""
        return [part for parts in plan.chunks[stage :: len(plan.stages)] for part in parts]

    def update_time(self, plan: StagePlan, stage: int) -> float:
        """Return the seconds of a stage's update, including copies for the all-reduce over replicas."""
        parts, ranks = self.stage_blocks(plan, stage), plan.stages[stage].ranks
        count, numel = sum(len(self.parameters[part]) for part in parts), self.numel(parts)
        copies = OpCost("copy", 0.0, 4 * numel * self.workload.element_size, self.workload.dtype, count + 1)
        return max(
            cost_terms.update_time(self.placement, rank, numel, count, self.workload, self.compute_model)
            + (cost_terms.op_time(copies, self.placement, rank, self.compute_model) if len(ranks) > 1 else 0.0)
            for rank in ranks
        )

    def traffic(self, plan: StagePlan) -> tuple[Traffic, ...]:
        """Return the exact traffic that each rank sends per step."""
        sent = [Traffic()] * self.placement.num_ranks
        for span in split_sample_ranges(self.batch, self.num_microbatches):
            for chunk, parts in enumerate(plan.chunks[:-1]):
                pair = plan.ranks_of(chunk), plan.ranks_of(chunk + 1)
                for flows in self._stage_boundary_transfers(parts.stop, *pair, len(span)):
                    for source, _, nbytes in flows:
                        sent[source] += Traffic(nbytes=nbytes, messages=1)
        for stage, stage_spec in enumerate(plan.stages):
            _, summed = self._all_reduce_cost(self.stage_blocks(plan, stage), stage_spec.ranks)
            for rank, traffic in zip(stage_spec.ranks, summed, strict=True):
                sent[rank] += traffic
        idle = len(plan.idle_ranks(self.placement.num_workers))
        sent[plan.stages[0].ranks[0]] += Traffic(nbytes=idle * self.workload.element_size, messages=idle)
        return tuple(sent)


def step_time(costs: SPPCostModel, plan: StagePlan, timeline: PipelineTimeline) -> float:
    """Return the seconds until every stage has updated its parameters."""
    return max(end + costs.update_time(plan, stage) for stage, end in enumerate(timeline.stage_end_times))


def without_network(times: MicrobatchTimes) -> MicrobatchTimes:
    """Return `times` with all communication times set to zero."""
    return replace(
        times,
        channels=(StageTransferTimes(),) * len(times.channels),
        all_reduce_times=(0.0,) * len(times.all_reduce_times),
    )


def step_cost(
    costs: SPPCostModel,
    plan: StagePlan,
    timeline: PipelineTimeline,
    compute_only: PipelineTimeline,
    times: MicrobatchTimes,
) -> Cost:
    """Return the analytical cost of one step.

    Args:
        timeline: Timeline of the plan's schedule.
        compute_only: Timeline of the same schedule without communication. Its idle time is the bubble.
        times: The plan's compute and communication times.
    """
    stages, count = len(plan.stages), costs.num_microbatches
    work = [f + b for f, b in zip(times.forward, times.backward, strict=True)]
    compute = max(count * sum(work[stage::stages]) + costs.update_time(plan, stage) for stage in range(stages))
    bubble = max(0.0, step_time(costs, plan, compute_only) - compute)
    exposed = max(0.0, step_time(costs, plan, timeline) - compute - bubble)
    in_flight = count * sum(c.forward + c.backward + 2 * c.latency for c in times.channels) + max(
        times.all_reduce_times
    )
    memory = [
        costs.scheduled_memory(plan, stage, row) for stage, row in enumerate(timeline.schedule_table.ops_by_stage)
    ]
    return Cost(
        compute=compute,
        bubble=bubble,
        exposed_communication=exposed,
        hidden_communication=max(0.0, in_flight - exposed),
        sent=costs.traffic(plan),
        memory=max(memory, key=lambda kinds: sum(kinds.values())),
        notes=(f"plan {plan} (parts@workers of each stage), {count} micro-batch(es)",),
    )
