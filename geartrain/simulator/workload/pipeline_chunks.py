"""Merging of a model's blocks into a strictly sequential chain, which pipeline parallelism can split anywhere."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from itertools import pairwise

from geartrain.common.errors import StrategyError
from geartrain.core.model.analysis.structure import Block
from geartrain.simulator.workload.spec import UNUSED_PARAMS_LAYER, Workload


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


def _merge_blocks(first: Block, second: Block) -> Block:
    shared = tuple(dict.fromkeys((*first.tied_parameters, *second.tied_parameters)))
    return replace(second, modules=(*first.modules, *second.modules), tied_parameters=shared)


def with_sequential_blocks(workload: Workload) -> Workload:
    """Return the workload with model blocks merged so that each can be a separate pipeline stage. Cached."""
    cache: list[Workload] = workload.__dict__.setdefault("chain", [])
    if not cache:
        blocks = merge_multi_output_blocks(workload.blocks)
        cache.append(workload if blocks == workload.blocks else replace(workload, blocks=blocks))
    return cache[0]


def block_indices_by_chunk(workload: Workload, split_points: Sequence[str]) -> tuple[range, ...]:
    """Return the block indices of each pipeline chunk, given the first module of every chunk but the first.

    Raises:
        StrategyError: If a name is not the start of a block, or the names are out of order.
    """
    names = [block.modules[0] for block in workload.blocks]
    bounds = [0, *(names.index(point) if point in names else 0 for point in split_points), len(names)]
    if bounds != sorted(set(bounds)):
        raise StrategyError(f"split_points={'+'.join(split_points)} must be, in order, among {', '.join(names[1:])}")
    return tuple(range(start, stop) for start, stop in pairwise(bounds))


def format_split_points(workload: Workload, chunks: Sequence[range]) -> str:
    """Return the first module of every pipeline chunk but the first, joined by "+", given their block indices."""
    return "+".join(workload.blocks[blocks.start].modules[0] for blocks in chunks[1:])


def chunks_by_parameter(workload: Workload, chunks: Sequence[range]) -> dict[str, tuple[int, ...]]:
    """Return the pipeline chunks that hold each trainable parameter, given the block indices of each chunk."""
    users = {parameter.name: set[int]() for parameter in workload.parameters}
    unused = [p.name for layer in workload.layers if layer.name == UNUSED_PARAMS_LAYER for p in layer.parameters]
    for chunk, indices in enumerate(chunks):
        for index in indices:
            block = workload.blocks[index]
            used = [p.name for layer in layers_by_block(workload)[index] for p in workload.layers[layer].parameters]
            for name in users.keys() & {*used, *block.tied_parameters, *filter(block.contains, unused)}:
                users[name].add(chunk)
    return {name: tuple(sorted(holders)) or (0,) for name, holders in users.items()}
