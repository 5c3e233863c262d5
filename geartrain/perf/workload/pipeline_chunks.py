"""Merging of a model's blocks into a strictly sequential chain, which pipeline parallelism can split anywhere."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from geartrain.perf.workload.spec import UNUSED_PARAMS_LAYER, Block, Workload


def layers_by_block(workload: Workload) -> list[list[int]]:
    """Return the layer indices of each block. Other layers, such as the loss, join the previous block."""
    cache: list[list[int]] = workload.__dict__.setdefault("layers of parts", [])
    if not cache:
        cache += [[] for _ in workload.blocks]
        current = 0
        for layer_index, layer in enumerate(workload.layers):
            if layer.name != UNUSED_PARAMS_LAYER:
                current = next(
                    (index for index, block in enumerate(workload.blocks) if block.contains(layer.name)), current
                )
                cache[current].append(layer_index)
    return cache


def merge_multi_output_blocks(blocks: Sequence[Block]) -> tuple[Block, ...]:
    """Merge adjacent model blocks until each needs only the previous one's output, as pipeline stages require."""
    merged = list[Block]()
    for block in blocks:
        if merged and not merged[-1].has_single_output:
            block = _merge_blocks(merged.pop(), block)
        merged.append(block)
    return tuple(merged)


def merge_tied_blocks(blocks: Sequence[Block]) -> tuple[Block, ...]:
    """Merge model blocks that share weights, and all between them, so that no pipeline split separates tied weights."""
    blocks = merge_multi_output_blocks(blocks)
    last = {name: index for index, block in enumerate(blocks) for name in block.tied_parameters}
    merged, end = list[Block](), -1
    for index, block in enumerate(blocks):
        merged.append(block if index > end else _merge_blocks(merged.pop(), block))
        end = max([end, index, *(last[name] for name in block.tied_parameters)])
    return tuple(replace(block, tied_parameters=()) for block in merged)


def _merge_blocks(first: Block, second: Block) -> Block:
    shared = tuple(dict.fromkeys((*first.tied_parameters, *second.tied_parameters)))
    return replace(second, modules=(*first.modules, *second.modules), tied_parameters=shared)


def as_block_chain(workload: Workload, *, allow_tied: bool = False) -> Workload:
    """Return the workload with model blocks merged so that each can be a separate pipeline stage. Cached.

    Args:
        allow_tied: Whether blocks may share parameters, with one copy per device.
    """
    cache: dict[bool, Workload] = workload.__dict__.setdefault("chain", {})
    if allow_tied not in cache:
        blocks = (merge_multi_output_blocks if allow_tied else merge_tied_blocks)(workload.blocks)
        cache[allow_tied] = workload if blocks == workload.blocks else replace(workload, blocks=blocks)
    return cache[allow_tied]
