"""Choice of pipeline split points that balance compute time, within the memory of each stage's devices."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cache, lru_cache
from itertools import accumulate, combinations

import numpy as np
from numpy.typing import NDArray

from geartrain.common.cache import IdentityKey, LRUCache
from geartrain.common.errors import StrategyError
from geartrain.common.op_cost import OpCost
from geartrain.core.framework import EAGER, FrameworkSpec
from geartrain.core.layout import ParallelLayout
from geartrain.core.splits import even_split_size
from geartrain.simulator.cluster.device import Device
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.compute.models import ComputeModel
from geartrain.simulator.graph.block_passes import BlockSharding, build_block_subgraph
from geartrain.simulator.graph.kernel_sharding import find_matmul, numel_per_sample
from geartrain.simulator.graph.partitioned_model import PartitionedModel, partition_workload
from geartrain.simulator.memory import usable_memory
from geartrain.simulator.workload.spec import Workload
from geartrain.strategies.model_parallel.layout.stage_balance import balance_chunks

_seconds_by_block: LRUCache[float] = LRUCache(512)


_cached_balanced_chunks = lru_cache(maxsize=256)(balance_chunks)


@dataclass(frozen=True)
class MemoryBudget:
    """The memory that pipeline stages must fit in, and the activations that they hold.

    Attributes:
        capacities: The bytes for tensors on each rank.
        microbatch_size: Samples per micro-batch.
        microbatches_in_flight: The most micro-batches between forward and backward, on each stage.
    """

    capacities: Sequence[int]
    microbatch_size: int
    microbatches_in_flight: Sequence[int]


def _cluster_budget(layout: ParallelLayout, placement: Placement) -> MemoryBudget:
    """Assume 1F1B with one sample per micro-batch, because the layout search needs one split for all their sizes."""
    capacities = [usable_memory(placement.device(rank), len(layout.axes)) for rank in range(layout.world_size)]
    return MemoryBudget(capacities, microbatch_size=1, microbatches_in_flight=range(layout.pp, 0, -1))


def _split_into_chunks_greedily(work: Sequence[float], count: int) -> tuple[int, ...]:
    """Split blocks greedily into `count` pipeline chunks of about equal `work`, and return the chunks' lengths."""
    cumulative = np.cumsum(work)
    bounds = [0]
    for chunk in range(1, count):
        end = int(np.searchsorted(cumulative, cumulative[-1] * chunk / count, side="right")) + 1
        # This chunk, and each of the later ones, needs at least one block.
        end = max(end, bounds[-1] + 1)
        bounds.append(min(end, len(work) - (count - chunk)))
    return tuple(np.diff([*bounds, len(work)]).tolist())


def _balance_weight_by_layer_count(split: BlockSharding) -> float:
    """Return a block's weight for balancing pipeline stages: 1 for a transformer layer, almost 0 for others."""
    is_transformer_layer = any(item.role in ("columns", "experts") for item in split.template.layers)
    return 1.0 if is_transformer_layer else 0.01


def _balance_weight_by_linear_params(split: BlockSharding) -> float:
    matmuls = (find_matmul(item.layer) for item in split.template.layers)
    return sum(numel_per_sample(matmul.shapes[-2]) for matmul in matmuls if matmul)


def _block_seconds(split: BlockSharding, device: Device, compute_model: ComputeModel) -> float:
    def add_up() -> float:
        nodes = (*build_block_subgraph(split, 1, "F"), *build_block_subgraph(split, 1, "B"))
        return sum(compute_model.seconds(node, device) for node in nodes if isinstance(node, OpCost))

    return _seconds_by_block.get_or_compute((split, IdentityKey(device), IdentityKey(compute_model)), add_up)


def _state_bytes_by_block(model: PartitionedModel) -> list[float]:
    """Return one rank's bytes of weights, gradients and optimizer state. A tied weight counts in each of its blocks."""
    workload = model.workload
    sizes = []
    for block in model.blocks:
        nbytes = 0.0
        for unit in (*block.units, model.build_root_fsdp_unit([block])):
            if not unit.plan.cpu_offload:
                nbytes += unit.shard_bytes(workload.element_size)
                nbytes += unit.grad_numel * workload.element_size * (1 + workload.optimizer_state)
        sizes.append(nbytes)
    return sizes


def _memory_use(
    model: PartitionedModel, starts: Sequence[int], num_chunks: int, budget: MemoryBudget
) -> NDArray[np.float64]:
    """Estimate the `memory_use` of `balance_chunks`, for the runs of blocks that begin at `starts`."""
    layout = model.layout
    saved_bytes = []
    temporary_bytes = []
    for split in model.block_shardings:
        forward_peak, saved = build_block_subgraph(split, budget.microbatch_size, "F").total_bytes
        backward_peak, _ = build_block_subgraph(split, budget.microbatch_size, "B").total_bytes
        saved_bytes.append(saved)
        temporary_bytes.append(max(forward_peak - saved, backward_peak))

    bounds = [*starts, len(saved_bytes)]
    state = np.cumsum([0, *_state_bytes_by_block(model)])[bounds]
    activations = np.cumsum([0, *saved_bytes])[bounds]
    temporaries = np.zeros((len(bounds), len(bounds)))
    for start, stop in combinations(range(len(bounds)), 2):
        temporaries[start, stop] = max(temporary_bytes[bounds[start] : bounds[stop]])

    chunks_per_stage = num_chunks // layout.pp
    use_by_stage = []
    for stage, ranks in enumerate(layout.group_array(("pp",)).T.tolist()):
        capacity = min(budget.capacities[rank] for rank in ranks)
        held = state + budget.microbatches_in_flight[stage] * activations
        required = chunks_per_stage * (held - held[:, None]) + temporaries
        use_by_stage.append(required / max(1, capacity))
    return np.array(use_by_stage * chunks_per_stage)


def balanced_split_points(
    workload: Workload,
    layout: ParallelLayout,
    num_chunks: int,
    placement: Placement,
    compute_model: ComputeModel,
    framework: FrameworkSpec = EAGER,
    budget: MemoryBudget | None = None,
) -> tuple[str, ...]:
    """Return the names of the modules before which to split a model into pipeline chunks, as `framework` would.

    If it balances time and the devices differ in memory, larger devices take the blocks that smaller ones cannot hold.

    Args:
        budget: Replaces the memory of the cluster's devices, and applies even if it is equal on all ranks.

    Raises:
        StrategyError: If the model has too few places where a single tensor passes between blocks.
    """
    blocks = workload.blocks
    model = partition_workload(workload, layout, framework)
    starts = [index for index in range(len(blocks)) if index == 0 or blocks[index - 1].has_single_output]
    if num_chunks == 1:
        return ()
    if len(starts) < num_chunks:
        raise StrategyError(
            f"{workload.name} has {len(starts)} block(s) that pass a single tensor to the next, too few for "
            f"{num_chunks} model chunks; give a smaller pp or fewer virtual_stages"
        )

    policy = model.framework.stage_balance if workload.tp_pairs else "time"
    measures = {
        "time": lambda split: _block_seconds(split, placement.device(0), compute_model),
        "layers": _balance_weight_by_layer_count,
        "modules": lambda _: 1.0,
        "weights": _balance_weight_by_linear_params,
    }
    measure = cache(measures[policy])  # identical blocks share their sharding
    block_work = [measure(split) for split in model.block_shardings]
    work = np.add.reduceat(block_work, starts).tolist()  # of the runs of blocks that cannot be separated
    if policy == "modules":
        sizes = tuple(even_split_size(len(work), num_chunks, index) for index in range(num_chunks))
    elif policy == "weights":
        sizes = _split_into_chunks_greedily(work, num_chunks)
    elif model.framework.stage_balance == "time" and (budget is not None or placement.has_unequal_memory):
        budget = budget or _cluster_budget(layout, placement)
        sizes = balance_chunks(work, num_chunks, _memory_use(model, starts, num_chunks, budget))
    else:
        sizes = _cached_balanced_chunks(tuple(work), num_chunks)
    return tuple(blocks[starts[index]].modules[0] for index in accumulate(sizes[:-1]))
