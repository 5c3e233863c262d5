"""The time, traffic and peak memory of a training step under a parallel layout."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial

import numpy as np
from numpy.typing import NDArray

from geartrain.common.cache import IdentityKey, LRUCache
from geartrain.common.errors import StrategyError
from geartrain.core.framework import EAGER, FrameworkSpec
from geartrain.core.layout import MeshAxes, ParallelLayout
from geartrain.core.splits import even_split_size, split_proportionally
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.compute.host_work import host_resources_per_rank
from geartrain.simulator.compute.models import DEFAULT_COMPUTE, ComputeModel
from geartrain.simulator.graph.block_passes import BlockSharding, build_block_subgraph
from geartrain.simulator.graph.builder import StepGraph, build_step_graph
from geartrain.simulator.graph.framework_profiles import load_framework
from geartrain.simulator.graph.mesh_comm_cost import MeshCommCostModel, mesh_comm_cost_model
from geartrain.simulator.graph.model_structure import block_index_by_module
from geartrain.simulator.graph.partitioned_model import PartitionedModel, partition_workload
from geartrain.simulator.graph.pipeline_comm_cost import (
    PipelineCommCostModel,
    has_heterogeneous_replicas,
    ranks_by_replica_and_stage,
)
from geartrain.simulator.graph.scheduler import OpTimeEstimator, simulate_step_time
from geartrain.simulator.memory import FRAGMENTATION_FRACTION, allocator_cache_bytes, total_bytes
from geartrain.simulator.step_cost import Cost, Traffic
from geartrain.simulator.workload.spec import Workload

_MEMORY_CATEGORIES = ("parameters", "gradients", "optimizer", "activations")
_timers: LRUCache[list[OpTimeEstimator]] = LRUCache(4)


@dataclass(frozen=True)
class _StepEstimate:
    """The result of scheduling one training step.

    Attributes:
        seconds: Compute, pipeline bubble, exposed communication, hidden communication, kernel launches and kernels.
        sent: Bytes and messages that each rank sends, shaped `(world_size, 2)`.
        memory_by_stage: Bytes per category at the peak of each pipeline stage.
        host_memory, cached_memory: See `Cost`.
    """

    seconds: NDArray[np.float64]
    sent: NDArray[np.float64]
    memory_by_stage: list[dict[str, int]]
    host_memory: Mapping[str, int]
    cached_memory: int


@dataclass(frozen=True)
class _RankWork:
    """A rank's step graph, and the device that runs it."""

    graph: StepGraph
    timer: OpTimeEstimator

    def compute_seconds(self) -> float:
        return self.timer(self.graph.nodes).seconds_if_device_idle


_ScheduleStep = Callable[[NDArray[np.int64], int], _StepEstimate]
"""Schedules a step, given each rank's local batch size and the number of micro-batches."""


def layout_cost(
    workload: Workload,
    layout: ParallelLayout,
    placement: Placement,
    batch: int,
    compute_model: ComputeModel = DEFAULT_COMPUTE,
    framework: FrameworkSpec = EAGER,
    unreduced: MeshAxes = (),
) -> Cost:
    """Predict the time, traffic and peak memory of one training step under a parallel layout.

    Ranks that exchange data in every block advance at the pace of the slowest. Replicas of a pipeline meet only at the
    ends of a step, so each is scheduled on its own devices and links if these differ.

    Args:
        workload, placement, batch, compute_model: See `CostModel.step_cost`.
        layout: Layout of the placement's workers, with split points if it has several stages.
        framework: The training framework to predict for.
        unreduced: Batch axes on which gradients are not reduced.

    Raises:
        StrategyError: If the layout does not suit the workload or the batch.
    """
    model = partition_workload(workload, layout, framework, unreduced).folded
    _check_layout_applies_to_model(model)
    local_batches = _local_batch_sizes(layout, placement, batch)
    network = mesh_comm_cost_model(layout, placement)
    timers = op_time_estimators_by_rank(placement, compute_model)
    schedule_step = partial(_simulate_step_graphs, model, placement, network, timers)
    estimate = _extrapolate_over_microbatches(schedule_step, layout, local_batches)

    compute, bubble, exposed, hidden, launch, kernels = estimate.seconds.tolist()
    memory = dict.fromkeys(_MEMORY_CATEGORIES, 0)
    for category, nbytes in max(estimate.memory_by_stage, key=total_bytes).items():
        if nbytes:
            memory[category] = nbytes
    offsets = []
    if layout.pp > 1 and placement.has_unequal_memory:  # the largest stage need not fit on the smallest device
        for rank in range(layout.world_size):
            own = estimate.memory_by_stage[layout.index(rank, ("pp",))]
            offsets.append({category: own.get(category, 0) - memory.get(category, 0) for category in memory | own})
    return Cost(
        compute=compute,
        bubble=bubble,
        exposed_communication=exposed,
        hidden_communication=hidden,
        launch=launch,
        kernels=kernels,
        sent=_traffic_by_rank(estimate.sent),
        memory=memory,
        memory_offsets=tuple(offsets),
        cached_memory=estimate.cached_memory,
        expandable_segments=model.framework.expandable_segments,
        retained_inputs=_inputs_retained_by_fsdp1(model, -(-int(local_batches.max()) // layout.num_microbatches)),
        num_process_groups=len(layout.axes),
        host=dict(estimate.host_memory),
        notes=tuple(_describe_layout(model, placement, int(local_batches.max()), framework)),
    )


def _inputs_retained_by_fsdp1(model: PartitionedModel, samples: int) -> int:
    """Return the bytes by which FSDP 1 and reentrant checkpointing can raise the peak of a model with frozen blocks.

    FSDP 1 reshards a frozen block from a hook on its input. That keeps the input and its gradient until backward ends.
    """
    if not (model.framework.may_use_fsdp1 and model.workload.recipe.lora):
        return 0
    nbytes = 0
    for block in model.blocks:
        plan = model.layout.plan_for(block.unsharded.name)
        layers = block.unsharded.template.layers
        is_checkpointed = plan.activation_checkpoint == "full" or any(item.recomputed for item in layers)
        is_transformer_block = any(item.role == "rows" for item in layers)
        if plan.param_shard and is_checkpointed and is_transformer_block:
            nbytes += block.copies * samples * block.unsharded.block.numel * block.unsharded.block.element_size
    return nbytes


def _traffic_by_rank(sent: NDArray[np.float64]) -> tuple[Traffic, ...]:
    # Thousands of ranks send the same, so they share one object.
    rows = list(zip(*sent.T.tolist(), strict=True))
    shared = {(nbytes, messages): Traffic(nbytes=nbytes, messages=messages) for nbytes, messages in set(rows)}
    return tuple([shared[row] for row in rows])


def _extrapolate_over_microbatches(
    schedule_step: _ScheduleStep, layout: ParallelLayout, local_batches: NDArray[np.int64]
) -> _StepEstimate:
    """Predict a pipeline step's cost, extrapolating from two shorter steps if it has many equal micro-batches.

    Once a pipeline is full, each further `pp` micro-batches add the same time, traffic and memory.
    """
    count = layout.num_microbatches
    if layout.delayed_update:  # further micro-batches add no time while the update takes longer
        return schedule_step(local_batches, count)
    if layout.pipeline_rounds > 1:
        return _extrapolate_over_pipeline_rounds(schedule_step, layout, local_batches)
    if layout.schedule == "gpipe" or (local_batches % count).any():
        return schedule_step(local_batches, count)

    period = layout.pp
    microbatch_sizes = local_batches // count
    short_count = 3 * period + count % period
    while 2 * (short_count + period) < count:  # otherwise the two short steps take longer than the whole one
        longer_count = short_count + period
        short = schedule_step(microbatch_sizes * short_count, short_count)
        longer = schedule_step(microbatch_sizes * longer_count, longer_count)
        periods = (count - short_count) // period
        estimate = _extrapolate_steady_state(short, longer, periods)
        if estimate is not None:
            return estimate
        short_count += 2 * (short_count - count % period)  # three times as many whole periods
    return schedule_step(local_batches, count)


def _extrapolate_over_pipeline_rounds(
    schedule_step: _ScheduleStep, layout: ParallelLayout, local_batches: NDArray[np.int64]
) -> _StepEstimate:
    """Predict the cost of a step that runs the pipeline schedule several times, extrapolating from two runs."""
    rounds = layout.pipeline_rounds
    per_round = layout.microbatches_per_round
    if rounds == 2 or (local_batches % layout.num_microbatches).any():
        return schedule_step(local_batches, layout.num_microbatches)
    one = schedule_step(local_batches // rounds, per_round)
    two = schedule_step(local_batches // rounds * 2, per_round * 2)
    seconds = two.seconds + (rounds - 2) * (two.seconds - one.seconds)
    sent = two.sent + (rounds - 2) * (two.sent - one.sent)
    return replace(two, seconds=seconds.clip(0), sent=sent)


def _extrapolate_steady_state(short: _StepEstimate, longer: _StepEstimate, periods: int) -> _StepEstimate | None:
    """Extrapolate a pipeline step's cost from two with fewer micro-batches, or return None without a steady state."""
    seconds = short.seconds + periods * (longer.seconds - short.seconds)
    if (seconds < short.seconds - 0.002 * seconds[:-2].sum()).any():
        return None  # stalls that shrink come from a pipeline that is still filling
    memory_by_stage = []
    for before, after in zip(short.memory_by_stage, longer.memory_by_stage, strict=True):
        peak = {}
        for category in before | after:
            growth = after.get(category, 0) - before.get(category, 0)
            peak[category] = before.get(category, 0) + periods * growth
        if any(nbytes < 0 for nbytes in peak.values()):
            return None  # the peak has moved to another moment of the step
        memory_by_stage.append(peak)
    sent = short.sent + periods * (longer.sent - short.sent)
    return replace(short, seconds=seconds.clip(0), sent=sent, memory_by_stage=memory_by_stage)


def _simulate_step_graphs(
    model: PartitionedModel,
    placement: Placement,
    network: MeshCommCostModel,
    timers: Sequence[OpTimeEstimator],
    local_batches: NDArray[np.int64],
    num_microbatches: int,
) -> _StepEstimate:
    """Build and schedule the graphs of all pipeline stages, given each rank's device timer and local batch size."""
    layout = model.layout
    staging_copy = bool(placement.cluster.collectives.staging_copy)
    sent = np.zeros((layout.world_size, 2))
    graph_by_rank: dict[int, StepGraph] = {}
    slowest_by_stage = []
    largest_by_stage = []
    for stage, ranks in enumerate(layout.group_array(("pp",)).T):
        distinct_work: list[_RankWork] = []
        for samples in sorted(set(local_batches[ranks].tolist())):
            graph = build_step_graph(model, stage, samples, staging_copy, num_microbatches)
            members = ranks[local_batches[ranks] == samples]
            sent[members] = network.traffic(graph.nodes.comm_call_counts, stage)[members]
            member_list = members.tolist()
            graph_by_rank.update(dict.fromkeys(member_list, graph))
            for timer in dict.fromkeys([timers[rank] for rank in member_list]):
                distinct_work.append(_RankWork(graph, timer))
        slowest_by_stage.append(max(distinct_work, key=_RankWork.compute_seconds))
        largest_by_stage.append(distinct_work[-1].graph)  # that of the largest local batch
    if has_heterogeneous_replicas(layout, placement):
        work_by_rank = {rank: _RankWork(graph, timers[rank]) for rank, graph in graph_by_rank.items()}
        slowest_by_stage, network = _find_slowest_pipeline_replica(layout, placement, work_by_rank)

    largest = max(largest_by_stage, key=lambda graph: total_bytes(graph.nodes.memory.peak)).nodes
    peaks = dict(largest.peak_bytes_by_category)
    if largest is largest_by_stage[-1].nodes:
        samples = -(-int(local_batches.max()) // num_microbatches)
        # Such segments are part of what the fragmentation stands for, so only the excess is added.
        fragmentation = round(FRAGMENTATION_FRACTION * largest.memory.peak.get("activations", 0))
        excess = max(0, _bytes_too_small_for_logits(model, samples) - fragmentation)
        peaks["activations"] = peaks.get("activations", 0) + excess
    cached = allocator_cache_bytes(peaks, largest.memory.peak)
    return _StepEstimate(
        seconds=_time_breakdown(slowest_by_stage, network),
        sent=sent,
        memory_by_stage=[graph.nodes.memory.peak for graph in largest_by_stage],
        host_memory=max((graph.host_memory for graph in largest_by_stage), key=total_bytes),
        cached_memory=cached,
    )


def _bytes_too_small_for_logits(model: PartitionedModel, samples: int) -> int:
    """Return the freed memory that the caching allocator cannot reuse for a language model's fp32 logits.

    These are the largest tensors of a step, so they need new segments. Those of the 16-bit logits and of the forward
    pass's temporaries stay reserved beside them.
    """
    head = model.blocks[-1]
    logits = head.unsharded.block
    has_loss = any(item.role == "loss" for item in head.unsharded.template.layers)
    if not has_loss or logits.element_size != 2 or "loss" in model.framework.fused:
        return 0
    temporaries = 0
    for split in {block.sharding for block in model.blocks[:-1]}:
        peak, end = build_block_subgraph(split, samples, "F").memory
        temporaries = max(temporaries, total_bytes(peak) - total_bytes(end))
    shards = head.sharding.cp
    if head.sharding.plan.vocab_parallel and not model.framework.gathers_logits:
        shards *= head.sharding.tp
    return temporaries + samples * logits.numel * logits.element_size // shards


def _find_slowest_pipeline_replica(
    layout: ParallelLayout, placement: Placement, work_by_rank: Mapping[int, _RankWork]
) -> tuple[list[_RankWork], MeshCommCostModel]:
    """Time each distinct data-parallel replica of a pipeline, and return the slowest one's stages and network."""
    seen: set[Hashable] = set()
    slowest = None
    slowest_seconds = -1.0
    for ranks in ranks_by_replica_and_stage(layout):
        network = PipelineCommCostModel(layout, placement, ranks)
        stages = []
        comm_seconds: list[float] = []
        for stage, stage_ranks in enumerate(ranks.tolist()):
            work = max((work_by_rank[rank] for rank in stage_ranks), key=_RankWork.compute_seconds)
            stages.append(work)
            comm_seconds.extend(network.seconds(call, stage) for call in work.graph.nodes.comm_call_counts)
        graphs = [work.graph.nodes for work in stages]
        timers = [work.timer for work in stages]
        signature = (*graphs, *timers, *comm_seconds)
        if signature in seen:
            continue
        seen.add(signature)
        seconds = simulate_step_time(graphs, timers, network)
        if seconds > slowest_seconds:
            slowest = (stages, network)
            slowest_seconds = seconds
    assert slowest is not None, "a layout has at least one replica"
    return slowest


def _time_breakdown(stages: Sequence[_RankWork], network: MeshCommCostModel) -> NDArray[np.float64]:
    """Return the seconds of compute, pipeline bubble, exposed and hidden communication, launches and kernels.

    Compute is that of the busiest stage. The bubble is what a step adds to it if communication is free, and exposed
    communication is what the network adds to both.
    """
    graphs = [work.graph.nodes for work in stages]
    timers = [work.timer for work in stages]
    compute, busiest = max((work.compute_seconds(), stage) for stage, work in enumerate(stages))
    bubble = 0.0
    if len(stages) > 1:
        bubble = max(0.0, simulate_step_time(graphs, timers, None) - compute)
    elif stages[0].graph.host_memory or stages[0].graph.synchronizes:  # waiting for the host is not the network's fault
        compute = simulate_step_time(graphs, timers, None)

    communication = 0.0
    for stage, graph in enumerate(graphs):
        seconds = sum(count * network.seconds(call, stage) for call, count in graph.comm_call_counts.items())
        communication = max(communication, seconds)
    communication /= timers[busiest].timing.collective_efficiency
    exposed = 0.0
    if communication:
        exposed = max(0.0, simulate_step_time(graphs, timers, network) - compute - bubble)
    launch = max(work.timer(work.graph.nodes).host for work in stages)
    kernels = max(work.timer(work.graph.nodes).device for work in stages)
    return np.array([compute, bubble, exposed, max(0.0, communication - exposed), launch, kernels])


def op_time_estimators_by_rank(placement: Placement, compute_model: ComputeModel) -> list[OpTimeEstimator]:
    """Return an operator-time estimator for each worker. Workers with the same device and speed share one.

    So do all layouts on the same placement, since most of their blocks' passes are the same.
    """
    key = (IdentityKey(placement), IdentityKey(compute_model))
    return _timers.get_or_compute(key, partial(_build_op_time_estimators, placement, compute_model))


def _build_op_time_estimators(placement: Placement, compute_model: ComputeModel) -> list[OpTimeEstimator]:
    if len(placement.cluster.nodes) == 1 and not placement.cluster.overrides.nodes:
        return [OpTimeEstimator(placement, 0, compute_model)] * placement.num_workers
    shared: dict[Hashable, OpTimeEstimator] = {}
    timers = []
    for rank in range(placement.num_workers):
        key = (id(placement.device(rank)), placement.speed(rank))
        if key not in shared:
            shared[key] = OpTimeEstimator(placement, rank, compute_model)
        timers.append(shared[key])
    return timers


def _local_batch_sizes(layout: ParallelLayout, placement: Placement, batch: int) -> NDArray[np.int64]:
    """Return the number of samples that each rank loads per step."""
    if layout.world_size != placement.num_workers:
        raise StrategyError(f"the layout has {layout.world_size} ranks, but there are {placement.num_workers} workers")
    groups = layout.group_array(layout.data_axes())
    count = layout.num_microbatches
    if placement.speeds is None:
        sizes = [even_split_size(batch, groups.shape[1], index) for index in range(groups.shape[1])]
    else:
        # The ranks that load the same samples advance at the pace of the slowest of them.
        speed_by_rank = np.take(placement.speeds, placement.nodes)
        sizes = split_proportionally(batch, speed_by_rank[groups].min(axis=0).tolist())
    if min(sizes) < count:
        raise StrategyError(
            f"num_microbatches={count}: a batch of {batch} gives a worker {min(sizes)} sample(s), too few for "
            f"{count} micro-batches; give a batch of {count * len(sizes)} or more"
        )
    local_batches = np.zeros(layout.world_size, dtype=np.int64)
    local_batches[groups] = sizes
    return local_batches


def _check_layout_applies_to_model(model: PartitionedModel) -> None:
    """Raise `StrategyError` if the layout requests a kind of parallelism that no block of the model supports."""
    plans = model.layout.plans
    splits = set(model.block_shardings)
    name = model.workload.name
    if model.layout.overrides:
        parameter_names: list[str] = []
        for block in model.blocks:
            parameter_names.extend(parameter.name for parameter in block.unsharded.parameters)
        model.layout.check_overrides(list(block_index_by_module(model.workload.blocks)), parameter_names)

    if any(plan.sequence_parallel for plan in plans) and not any(split.plan.sequence_parallel for split in splits):
        raise StrategyError(
            f"sequence_parallel=true: {name} has no transformer blocks whose linear layers can all be split evenly; "
            "give another tp, or sequence_parallel=false"
        )
    offloads_inputs = any(split.offloads_checkpointed_input for split in splits)
    if any(plan.activation_offload for plan in plans) and not offloads_inputs:
        raise StrategyError(
            f"{name} has no checkpointed layers whose inputs could be offloaded; leave out activation_offload"
        )
    if any(plan.context for plan in plans) and not any(split.cp > 1 for split in splits):
        raise StrategyError(
            f"context parallelism needs fused attention, which {name} lacks; give attention=fused or cp=1"
        )
    if any(plan.expert for plan in plans) and not any(_has_expert_parallel_layer(split) for split in splits):
        raise StrategyError(f"{name} has no experts or embedding tables that ep divides evenly; give another ep")
    for split in splits:
        parts = split.cp * split.tp if split.plan.sequence_parallel else split.cp
        if split.template.seq_len % parts:
            raise StrategyError(
                f"{name} has sequences of {split.template.seq_len} positions, which {parts} ranks cannot split evenly; "
                "give another seq_len, tp or cp"
            )


def _has_expert_parallel_layer(split: BlockSharding) -> bool:
    return any(split.is_expert_parallel(item) for item in split.template.layers)


def _describe_layout(
    model: PartitionedModel, placement: Placement, local_batch: int, framework: FrameworkSpec
) -> Iterator[str]:
    layout = model.layout
    parts = [" x ".join(f"{axis}={layout.size((axis,))}" for axis in layout.axes) or "one rank"]
    if layout.pp > 1:
        lengths = [sum(block.copies for block in chunk.blocks) for chunk in model.chunks]
        parts.append("+".join(map(str, lengths)) + " blocks")
    microbatch_size = -(-local_batch // layout.num_microbatches)
    parts.append(f"{layout.num_microbatches} micro-batch(es) of {microbatch_size} sample(s)")
    yield "; ".join(parts)

    if any(plan.tensor for plan in layout.plans):
        num_split, num_pairs = _count_tensor_parallel_pairs(model)
        if num_pairs == 0 or num_split < num_pairs:
            yield f"only {num_split} of {num_pairs} pair(s) of linear layers are split; TP ranks repeat the rest"
    if any(plan.expert for plan in layout.plans):
        yield "every rank is assumed to receive the same number of tokens in all-to-alls"
    if any(plan.cpu_offload for plan in layout.plans):
        note = "the host stores and updates the shards; waiting for it counts as compute"
        if not placement.host(0):
            note += "; the cluster file does not describe `host`, so typical bandwidths are assumed"
        yield note
    if layout.nvme_path:
        rate = host_resources_per_rank(placement, 0).storage_bandwidth / 1e9
        yield f"every step reads and writes all optimizer state on disk, at {rate:.2g} GB/s (storage_bandwidth)"
    if model.framework.fused != load_framework(framework).fused:
        yield f"layers are predicted for eager PyTorch: the fusions of {framework} cover only 16-bit transformers"
    elif model.framework.name != "eager":
        yield f"predicted for {model.framework.source}; give framework=eager for geartrain's own worker"


def _count_tensor_parallel_pairs(model: PartitionedModel) -> tuple[int, int]:
    """Return how many pairs of linear layers are split, and how many there are in blocks with tensor parallelism."""
    num_split = 0
    num_pairs = 0
    for split, copies in Counter(model.block_shardings).items():
        for item in split.template.layers:
            if split.tp > 1 and item.role == "rows":
                num_pairs += copies
                if split.is_tensor_parallel(item):
                    num_split += copies
    return num_split, num_pairs
