"""Choice of pipeline split points that balance compute time."""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache
from itertools import accumulate

import numpy as np

from geartrain.common.errors import StrategyError
from geartrain.perf.cluster.device import Device
from geartrain.perf.compute.compute import ComputeModel, OpCost
from geartrain.perf.graph.block_forward_backward import BlockSharding, build_block_subgraph
from geartrain.perf.graph.partitioned_model import partition_workload
from geartrain.perf.layout import ParallelLayout
from geartrain.perf.workload.spec import Workload


def balance_chunks(work: Sequence[float], count: int) -> tuple[int, ...]:
    """Split per-block costs into `count` contiguous pipeline chunks, minimizing the costliest; return their lengths.

    Of several such partitions, the most even one is returned.

    Example:
        >>> balance_chunks([1, 1, 1, 1, 3], 3)
        (2, 2, 1)
    """
    if count > len(work):
        raise StrategyError(f"a model of {len(work)} part(s) cannot be cut into {count} pieces")
    prefix = np.array([0.0, *accumulate(work)])
    spans = np.where(np.tri(len(prefix), dtype=bool), np.inf, prefix - prefix[:, None])  # [start, stop]
    largest = spans[0]
    for _ in range(count - 1):
        largest = np.maximum(largest[:, None], spans).min(axis=0)
    squares = np.where(spans <= largest[-1] * (1 + 1e-9), spans**2, np.inf)
    best, starts = squares[0], []
    for _ in range(count - 1):
        totals = best[:, None] + squares
        best = totals.min(axis=0)
        starts.append((totals <= best * (1 + 1e-9)).argmax(axis=0))
    bounds = [len(work)]
    for start in reversed(starts):
        bounds.append(start[bounds[-1]])
    return tuple(np.diff([0, *reversed(bounds)]).tolist())


def balanced_split_points(
    workload: Workload,
    layout: ParallelLayout,
    num_chunks: int,
    device: Device,
    compute_model: ComputeModel,
    framework: str = "eager",
) -> tuple[str, ...]:
    """Return the names of the modules before which to split a model into pipeline chunks of similar compute time.

    Raises:
        StrategyError: If the model has too few places where a single tensor passes between blocks.
    """
    blocks, model = workload.blocks, partition_workload(workload, layout, framework)
    starts = [index for index in range(len(blocks)) if not index or blocks[index - 1].has_single_output]
    if num_chunks == 1:
        return ()
    if len(starts) < num_chunks:
        raise StrategyError(
            f"{workload.name} has {len(starts)} block(s) that pass a single tensor to the next, too few for "
            f"{num_chunks} model chunks; give a smaller pp or fewer virtual_stages"
        )

    @cache
    def seconds(split: BlockSharding) -> float:
        if not model.framework.balances_embeddings and not any(
            item.role == "columns" for item in split.template.layers
        ):
            return 0.0
        nodes = (*build_block_subgraph(split, 1, "F"), *build_block_subgraph(split, 1, "B"))
        return sum(compute_model.seconds(node, device) for node in nodes if isinstance(node, OpCost))

    times = [seconds(split) for split in model.block_shardings]
    sizes = balance_chunks(np.add.reduceat(times, starts).tolist(), num_chunks)
    return tuple(blocks[starts[index]].modules[0] for index in accumulate(sizes[:-1]))
