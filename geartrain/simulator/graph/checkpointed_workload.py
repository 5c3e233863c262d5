"""The step graph's model of activation checkpointing, applied to a workload for strategies that use formulas."""

from __future__ import annotations

from dataclasses import replace
from functools import lru_cache
from itertools import groupby

from geartrain.core.framework import EAGER
from geartrain.core.layout import single_rank_layout
from geartrain.core.options.choices import ActivationCheckpoint
from geartrain.simulator.graph.block_passes import LayerRecomputation, plan_recomputation
from geartrain.simulator.graph.partitioned_model import partition_workload
from geartrain.simulator.workload.spec import Workload
from geartrain.simulator.workload.transforms import RecomputeSegment, checkpointed_layers, step_memory_from_layers


@lru_cache(maxsize=16)
def checkpointed_workload(workload: Workload, mode: ActivationCheckpoint) -> Workload:
    """Return `workload` with the layers recomputed that a layout with `activation_checkpoint=mode` recomputes.

    Layers that the workload already checkpoints stay as they are. The result is meant for formulas and timing-only
    tasks, not for another step graph.
    """
    if mode == "none":
        return workload
    model = partition_workload(workload, single_rank_layout(mode), EAGER)
    recomputations: dict[int, LayerRecomputation] = {}
    segment_ids: list[tuple[int, int] | None] = [None] * len(workload.layers)
    for block_index, block in enumerate(model.blocks):
        for position, recomputation in plan_recomputation(block.sharding).items():
            index = block.unsharded.layer_indices[position]
            recomputations[index] = recomputation
            segment_ids[index] = (block_index, recomputation.segment)

    segments = []
    for segment_id, run in groupby(range(len(workload.layers)), key=segment_ids.__getitem__):
        if segment_id is None:
            continue
        indices = list(run)
        segments.append(
            RecomputeSegment(
                layers=range(indices[0], indices[-1] + 1),
                skipped=frozenset(index for index in indices if not recomputations[index].runs_again),
                saved_output_bytes=sum(recomputations[index].saved_output_bytes for index in indices),
            )
        )
    if not segments:
        return workload
    layers = checkpointed_layers(workload, segments)
    return replace(workload, layers=layers, memory=step_memory_from_layers(workload, layers), retrace=None)
