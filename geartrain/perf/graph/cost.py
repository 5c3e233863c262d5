"""The time, traffic and peak memory of a training step under a parallel layout."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from functools import cache, partial
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from geartrain.common.errors import StrategyError
from geartrain.perf.cluster.batch_split import even_split_size, split_proportionally
from geartrain.perf.cluster.placement import Placement
from geartrain.perf.compute.host_work import host_resources_per_rank
from geartrain.perf.compute.models import DEFAULT_COMPUTE, ComputeModel
from geartrain.perf.graph.builder import StepGraph, build_step_graph
from geartrain.perf.graph.framework_profiles import load_framework
from geartrain.perf.graph.mesh_comm_cost import MeshCommCostModel
from geartrain.perf.graph.partitioned_model import PartitionedModel, partition_workload
from geartrain.perf.graph.pipeline_comm_cost import (
    PipelineCommCostModel,
    has_heterogeneous_replicas,
    ranks_by_replica_and_stage,
)
from geartrain.perf.graph.scheduler import OpTimeEstimator, simulate_step_time
from geartrain.perf.layout import MeshAxes, ParallelLayout
from geartrain.perf.memory import allocator_cache_bytes, total_bytes
from geartrain.perf.step_cost import Cost, Traffic
from geartrain.perf.workload.spec import Workload

_MEMORY_CATEGORIES = ("parameters", "gradients", "optimizer", "activations")


class _StepCostEstimate(NamedTuple):
    """A scheduled training step's time breakdown, bytes and messages sent per rank, and peak bytes per category."""

    seconds: NDArray[np.float64]
    sent: NDArray[np.float64]
    memory_by_stage: list[dict[str, int]]
    host_memory: Mapping[str, int]
    cached_memory: int


def layout_cost(
    workload: Workload,
    layout: ParallelLayout,
    placement: Placement,
    batch: int,
    compute_model: ComputeModel = DEFAULT_COMPUTE,
    framework: str = "eager",
    unreduced: MeshAxes = (),
) -> Cost:
    """Predict the time, traffic and peak memory of one training step under a parallel layout.

    Ranks that exchange data in every block advance at the pace of the slowest. Replicas of a pipeline meet only at the
    ends of a step, so each is scheduled on its own devices and links if these differ.

    Args:
        workload, placement, batch, compute_model: See `Strategy.cost`.
        layout: Layout of the placement's workers, with split points if it has several stages.
        framework: Name of a framework profile.
        unreduced: Batch axes on which gradients are not reduced.

    Raises:
        StrategyError: If the layout does not suit the workload or the batch.
    """
    model = partition_workload(workload, layout, framework, unreduced)
    _check_layout_applies_to_model(model)
    local_batches = _local_batch_sizes(layout, placement, batch)
    network = MeshCommCostModel(layout, placement)
    timers = _op_time_estimators_by_rank(placement, compute_model)
    totals = _extrapolate_over_microbatches(
        partial(_simulate_step_graphs, model, placement, network, timers), layout, local_batches
    )
    compute, bubble, exposed, hidden = totals.seconds.tolist()
    peak = max(totals.memory_by_stage, key=total_bytes)
    traffic = cache(lambda nbytes, messages: Traffic(nbytes=nbytes, messages=messages))
    return Cost(
        compute=compute,
        bubble=bubble,
        exposed_communication=exposed,
        hidden_communication=hidden,
        sent=tuple(map(traffic, *totals.sent.T.tolist())),
        memory=dict.fromkeys(_MEMORY_CATEGORIES, 0) | {category: nbytes for category, nbytes in peak.items() if nbytes},
        cached_memory=totals.cached_memory,
        num_process_groups=len(layout.axes),
        host=dict(totals.host_memory),
        notes=tuple(_describe_layout(model, placement, int(local_batches.max()), framework)),
    )


def _extrapolate_over_microbatches(
    schedule_step: Callable[[NDArray[np.int64], int], _StepCostEstimate],
    layout: ParallelLayout,
    local_batches: NDArray[np.int64],
) -> _StepCostEstimate:
    """Predict a pipeline step's cost, extrapolating from two shorter steps if it has many equal micro-batches.

    Once a pipeline is full, each further `pp` micro-batches add the same time, traffic and memory.
    """
    if layout.delayed_update:  # further micro-batches add no time while the update takes longer
        return schedule_step(local_batches, layout.num_microbatches)
    if layout.pipeline_rounds > 1:
        return _extrapolate_over_pipeline_runs(schedule_step, layout, local_batches)
    count = layout.num_microbatches
    period = layout.pp
    is_periodic = layout.schedule != "gpipe" and not (local_batches % count).any()
    short_count = 3 * period + count % period
    while is_periodic and 2 * (short_count + period) < count:
        short = schedule_step(local_batches // count * short_count, short_count)
        longer = schedule_step(local_batches // count * (short_count + period), short_count + period)
        if totals := _extrapolate_pipeline_steady_state(short, longer, (count - short_count) // period):
            return totals
        short_count += 2 * (short_count - count % period)
    return schedule_step(local_batches, count)


def _extrapolate_over_pipeline_runs(
    schedule_step: Callable[[NDArray[np.int64], int], _StepCostEstimate],
    layout: ParallelLayout,
    local_batches: NDArray[np.int64],
) -> _StepCostEstimate:
    """Predict the cost of a step that runs the pipeline schedule several times, extrapolating from two runs."""
    rounds = layout.pipeline_rounds
    per_round = layout.microbatches_per_round
    if rounds == 2 or (local_batches % layout.num_microbatches).any():
        return schedule_step(local_batches, layout.num_microbatches)
    one = schedule_step(local_batches // rounds, per_round)
    two = schedule_step(local_batches // rounds * 2, per_round * 2)
    seconds = two.seconds + (rounds - 2) * (two.seconds - one.seconds)
    return two._replace(seconds=seconds.clip(0), sent=two.sent + (rounds - 2) * (two.sent - one.sent))


def _extrapolate_pipeline_steady_state(
    short: _StepCostEstimate, longer: _StepCostEstimate, periods: int
) -> _StepCostEstimate | None:
    """Extrapolate a pipeline step's cost from two with fewer micro-batches, or return None without a steady state."""
    seconds = short.seconds + periods * (longer.seconds - short.seconds)
    memory = [
        {kind: before.get(kind, 0) + periods * (after.get(kind, 0) - before.get(kind, 0)) for kind in before | after}
        for before, after in zip(short.memory_by_stage, longer.memory_by_stage, strict=True)
    ]
    # Stalls that shrink, or a memory peak that moves to another moment, mean that there is no steady state yet.
    stalls_shrink = (seconds < short.seconds - 0.002 * seconds.sum()).any()
    if stalls_shrink or any(nbytes < 0 for peak in memory for nbytes in peak.values()):
        return None
    return _StepCostEstimate(
        seconds.clip(0),
        short.sent + periods * (longer.sent - short.sent),
        memory,
        short.host_memory,
        short.cached_memory,
    )


def _simulate_step_graphs(
    model: PartitionedModel,
    placement: Placement,
    network: MeshCommCostModel,
    timers: Sequence[OpTimeEstimator],
    local_batches: NDArray[np.int64],
    num_microbatches: int,
) -> _StepCostEstimate:
    """Build and schedule the graphs of all pipeline stages, given each rank's device timer and local batch size."""
    layout = model.layout
    staging_copy = bool(placement.cluster.collectives.staging_copy)
    sent = np.zeros((layout.world_size, 2))
    slowest = list[tuple[StepGraph, OpTimeEstimator]]()
    peak_memory_graphs = list[StepGraph]()
    work_by_rank = dict[int, tuple[StepGraph, OpTimeEstimator]]()
    for stage, ranks in enumerate(layout.group_array(("pp",)).T):
        candidates = list[tuple[StepGraph, OpTimeEstimator]]()
        for samples in sorted(set(local_batches[ranks].tolist())):
            graph = build_step_graph(model, stage, samples, staging_copy, num_microbatches)
            members = ranks[local_batches[ranks] == samples]
            sent[members] = network.traffic(graph.nodes.comm_call_counts, stage)[members]
            work_by_rank |= {rank: (graph, timers[rank]) for rank in members.tolist()}
            candidates += [(graph, timer) for timer in dict.fromkeys(timers[rank] for rank in members.tolist())]
        slowest.append(max(candidates, key=_stage_compute_seconds))
        peak_memory_graphs.append(candidates[-1][0])
    if has_heterogeneous_replicas(layout, placement):
        slowest, network = _find_slowest_pipeline_replica(layout, placement, work_by_rank)
    return _StepCostEstimate(
        seconds=np.array(_time_breakdown(slowest, network)),
        sent=sent,
        memory_by_stage=[graph.nodes.memory.peak for graph in peak_memory_graphs],
        host_memory=max((graph.host_memory for graph in peak_memory_graphs), key=total_bytes),
        cached_memory=_allocator_cache_bytes(
            max(peak_memory_graphs, key=lambda graph: total_bytes(graph.nodes.memory.peak))
        ),
    )


def _allocator_cache_bytes(graph: StepGraph) -> int:
    return allocator_cache_bytes(graph.nodes.peak_bytes_by_category, graph.nodes.memory.peak)


def _stage_compute_seconds(work: tuple[StepGraph, OpTimeEstimator]) -> float:
    graph, timer = work
    return timer(graph.nodes).seconds_if_device_idle


def _find_slowest_pipeline_replica(
    layout: ParallelLayout, placement: Placement, work_by_rank: dict[int, tuple[StepGraph, OpTimeEstimator]]
) -> tuple[list[tuple[StepGraph, OpTimeEstimator]], MeshCommCostModel]:
    """Time each distinct data-parallel replica of a pipeline, and return the slowest one's stages and network."""
    seen = set[Hashable]()
    scheduled = []
    for ranks in ranks_by_replica_and_stage(layout):
        network = PipelineCommCostModel(layout, placement, ranks)
        stages = [max((work_by_rank[rank] for rank in row), key=_stage_compute_seconds) for row in ranks.tolist()]
        graphs = [graph.nodes for graph, _ in stages]
        timers = [timer for _, timer in stages]
        times = [network.seconds(node, stage) for stage, graph in enumerate(graphs) for node in graph.comm_call_counts]
        if (signature := (*graphs, *timers, *times)) not in seen:
            seen.add(signature)
            scheduled.append((simulate_step_time(graphs, timers, network), stages, network))
    return max(scheduled, key=lambda entry: entry[0])[1:]


def _time_breakdown(
    stages: Sequence[tuple[StepGraph, OpTimeEstimator]], network: MeshCommCostModel
) -> tuple[float, ...]:
    """Return the seconds of compute, pipeline bubble, exposed communication and hidden communication."""
    graphs = [graph.nodes for graph, _ in stages]
    timers = [timer for _, timer in stages]
    compute, busiest = max((timers[stage](graph).seconds_if_device_idle, stage) for stage, graph in enumerate(graphs))
    if len(stages) == 1 and stages[0][0].host_memory:  # waiting for the host is not the network's fault
        compute = simulate_step_time(graphs, timers, None)
    bubble = max(0.0, simulate_step_time(graphs, timers, None) - compute) if len(stages) > 1 else 0.0
    communication = max(
        sum(count * network.seconds(node, stage) for node, count in graph.comm_call_counts.items())
        for stage, graph in enumerate(graphs)
    )
    communication /= timers[busiest].timing.collective_efficiency
    exposed = max(0.0, simulate_step_time(graphs, timers, network) - compute - bubble) if communication else 0.0
    return compute, bubble, exposed, max(0.0, communication - exposed)


def _op_time_estimators_by_rank(placement: Placement, compute_model: ComputeModel) -> list[OpTimeEstimator]:
    """Return an operator-time estimator for each worker. Workers with the same device and speed share one."""
    if len(placement.cluster.nodes) == 1 and not placement.cluster.overrides.nodes:
        return [OpTimeEstimator(placement, 0, compute_model)] * placement.num_workers
    keys = [(id(placement.device(rank)), placement.speed(rank)) for rank in range(placement.num_workers)]
    timers = {key: OpTimeEstimator(placement, keys.index(key), compute_model) for key in set(keys)}
    return [timers[key] for key in keys]


def _local_batch_sizes(layout: ParallelLayout, placement: Placement, batch: int) -> NDArray[np.int64]:
    """Return the number of samples that each rank loads per step."""
    if layout.world_size != placement.num_workers:
        raise StrategyError(f"the layout has {layout.world_size} ranks, but there are {placement.num_workers} workers")
    groups = layout.group_array(layout.data_axes())
    count = layout.num_microbatches
    if placement.speeds is None:
        sizes = [even_split_size(batch, groups.shape[1], index) for index in range(groups.shape[1])]
    else:
        sizes = split_proportionally(batch, np.take(placement.speeds, placement.nodes)[groups].min(axis=0).tolist())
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
    parameters = [parameter.name for block in model.blocks for parameter in block.unsharded.parameters]
    model.layout.check_overrides([module for block in model.workload.blocks for module in block.modules], parameters)
    if any(plan.sequence_parallel for plan in plans) and not any(split.plan.sequence_parallel for split in splits):
        raise StrategyError(
            f"sequence_parallel=true: {name} has no transformer blocks whose linear layers can all be split evenly; "
            "give another tp, or sequence_parallel=false"
        )
    if any(plan.activation_offload for plan in plans) and not any(
        split.offloads_checkpointed_input for split in splits
    ):
        raise StrategyError(
            f"{name} has no checkpointed layers whose inputs could be offloaded; leave out activation_offload"
        )
    if any(plan.context for plan in plans) and not any(split.cp > 1 for split in splits):
        raise StrategyError(
            f"context parallelism needs fused attention, which {name} lacks; give attention=fused or cp=1"
        )
    dispatches = (split.is_expert_parallel(item) for split in splits for item in split.template.layers)
    if any(plan.expert for plan in plans) and not any(dispatches):
        raise StrategyError(f"{name} has no experts or embedding tables that ep divides evenly; give another ep")
    for split in splits:
        if split.template.seq_len % (parts := split.cp * (split.tp if split.plan.sequence_parallel else 1)):
            raise StrategyError(
                f"{name} has sequences of {split.template.seq_len} positions, which {parts} ranks cannot split evenly; "
                "give another seq_len, tp or cp"
            )


def _describe_layout(model: PartitionedModel, placement: Placement, local_batch: int, framework: str) -> Iterator[str]:
    layout = model.layout
    count = model.layout.num_microbatches
    mesh = " x ".join(f"{axis}={layout.size((axis,))}" for axis in layout.axes) or "one rank"
    chunks = f"; {'+'.join(str(len(chunk.blocks)) for chunk in model.chunks)} blocks" if layout.pp > 1 else ""
    yield f"{mesh}{chunks}; {count} micro-batch(es) of {-(-local_batch // count)} sample(s)"
    rows = [
        s.is_tensor_parallel(x)
        for s in model.block_shardings
        if s.tp > 1
        for x in s.template.layers
        if x.role == "rows"
    ]
    if any(plan.tensor for plan in layout.plans) and not (rows and all(rows)):
        yield f"only {sum(rows)} of {len(rows)} pair(s) of linear layers are split; TP ranks repeat the rest"
    if any(plan.expert for plan in layout.plans):
        yield "every rank is assumed to receive the same number of tokens in all-to-alls"
    if any(plan.cpu_offload for plan in layout.plans):
        assumed = "" if placement.host(0) else "; the cluster file does not describe `host`, so usual rates are assumed"
        yield f"the host stores and updates the shards; waiting for it counts as compute{assumed}"
    if layout.nvme_path:
        rate = host_resources_per_rank(placement, 0).storage_bandwidth / 1e9
        yield f"every step reads and writes all optimizer state on disk, at {rate:.2g} GB/s (storage_bandwidth)"
    if model.framework.fused != load_framework(framework).fused:
        yield f"layers are predicted for eager PyTorch: the fusions of {framework} cover only 16-bit transformers"
    elif model.framework.name != "eager":
        yield f"predicted for {model.framework.source}; give framework=eager for geartrain's own worker"
