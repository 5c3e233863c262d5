"""Select blocks for activation checkpointing so that a batch fits at the lowest cost in time.

    keep        T = 0                             M = the block's saved activations
    recompute   T = the block's forward pass      M = its input

This is the integer program of `geartrain.planning.knapsack`, applied to blocks. One block at a time is fully
materialized during recomputation, so the largest block and some headroom are subtracted from the budget.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from geartrain.perf.cluster.device import Device
from geartrain.perf.compute.models import ComputeModel, step_times
from geartrain.perf.workload.spec import Workload
from geartrain.perf.workload.transforms import checkpointable_blocks, input_bytes
from geartrain.planning.knapsack import LayerChoice, solve_knapsack
from geartrain.run.predict.memory import RankMemory

MEMORY_HEADROOM_FRACTION = 0.02
"""Fraction of device memory reserved for strategy buffers and allocator overhead (a heuristic)."""

RECOMPUTE_CHOICE_NAME = "recompute"


def recompute_choices(
    workload: Workload, samples: int, device: Device, compute_model: ComputeModel
) -> list[tuple[LayerChoice, LayerChoice]]:
    """Return, for each model block, the time and memory of keeping its activations and of recomputing them."""
    forward = step_times(workload, device, samples, compute_model).forward
    choices = []
    for block in checkpointable_blocks(workload):
        layers = workload.layers[block.start : block.stop]
        activation_bytes = round(samples * sum(layer.activation for layer in layers))
        recompute_time = sum(forward[block.start : block.stop])
        choices.append(
            (
                LayerChoice("keep", 0.0, activation_bytes),
                LayerChoice(RECOMPUTE_CHOICE_NAME, recompute_time, round(samples * input_bytes(layers[0]))),
            )
        )
    return choices


def select_recomputed_blocks(
    workload: Workload, samples: int, device: Device, compute_model: ComputeModel, memory: RankMemory
) -> str | None:
    """Return the `activation_checkpoint` option value that makes the batch fit, or None if none does.

    Args:
        memory: Memory use of a rank without activation checkpointing.
    """
    choices = recompute_choices(workload, samples, device, compute_model)
    if not choices or memory.limit is None:
        return None
    activation_bytes = [keep.memory for keep, _ in choices]
    budget = (
        round(memory.limit * (1 - MEMORY_HEADROOM_FRACTION))
        - (memory.required - sum(activation_bytes))
        - max(activation_bytes)
    )
    chosen = solve_knapsack(choices, budget)
    if chosen is None:
        return None
    return format_block_ranges(_prefer_earliest_blocks(choices, chosen.choices), len(choices))


def _prefer_earliest_blocks(
    choices: Sequence[tuple[LayerChoice, LayerChoice]], chosen: Sequence[LayerChoice]
) -> list[int]:
    """Return the indices of the model blocks whose activations are recomputed.

    Among blocks of equal cost the earliest are taken, because the backward pass reaches them last.
    """
    remaining = Counter(
        pair for pair, choice in zip(choices, chosen, strict=True) if choice.name == RECOMPUTE_CHOICE_NAME
    )
    indices = []
    for index, pair in enumerate(choices):
        if remaining[pair]:
            remaining[pair] -= 1
            indices.append(index)
    return indices


def format_block_ranges(indices: Sequence[int], count: int) -> str:
    """Format block indices as ranges such as "0-11+20", or as "blocks" if all are included.

    Args:
        indices: Block indices in increasing order.
        count: Total number of blocks.
    """
    if len(indices) == count:
        return "blocks"
    runs: list[list[int]] = []
    for index in indices:
        if runs and runs[-1][-1] == index - 1:
            runs[-1][1:] = [index]
        else:
            runs.append([index])
    return "+".join("-".join(map(str, run)) for run in runs)
