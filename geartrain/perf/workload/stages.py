"""Partitioning of a workload into pipeline chunks, with their layers, parameters and outputs."""

from __future__ import annotations

from collections.abc import Container, Iterable, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, reduce
from itertools import islice

from geartrain.perf.workload.spec import UNUSED, Block, ParameterSpec, Workload


@dataclass(frozen=True)
class WorkloadChunk:
    """A model chunk: consecutive blocks that run on one pipeline stage.

    Attributes:
        layers: Indices of its layers in the workload.
        parameters: Parameters that receive a gradient, including those tied to other chunks.
        output_bytes: Activation bytes per sample sent to the next chunk.
    """

    layers: tuple[int, ...]
    parameters: tuple[ParameterSpec, ...]
    output_bytes: int

    @cached_property
    def numel(self) -> int:
        """The number of parameter elements in the chunk."""
        return sum(param.numel for param in self.parameters)


def layers_by_block(workload: Workload) -> list[list[int]]:
    """Return the layer indices of each block. Other layers, such as the loss, join the previous block."""
    cache: list[list[int]] = workload.__dict__.setdefault("layers of parts", [])
    if not cache:
        cache += [[] for _ in workload.blocks]
        current = 0
        for layer_index, layer in enumerate(workload.layers):
            if layer.name != UNUSED:
                current = next(
                    (index for index, block in enumerate(workload.blocks) if block.contains(layer.name)), current
                )
                cache[current].append(layer_index)
    return cache


def split_into_chunks(workload: Workload, sizes: Sequence[int]) -> list[WorkloadChunk]:
    """Split a workload into chunks, where chunk i has `sizes[i]` blocks."""
    layers, chunks, begin = layers_by_block(workload), list[WorkloadChunk](), 0
    used = {param.name: param for layer in workload.layers if layer.name != UNUSED for param in layer.parameters}
    for size in sizes:
        blocks = workload.blocks[begin : begin + size]
        layer_indices = tuple(layer_index for block in layers[begin : begin + size] for layer_index in block)
        names = [param.name for layer_index in layer_indices for param in workload.layers[layer_index].parameters]
        names += [name for block in blocks for name in block.tied_parameters if name in used]
        parameters, begin = tuple(used[name] for name in dict.fromkeys(names)), begin + size
        chunks.append(WorkloadChunk(layer_indices, parameters, blocks[-1].numel * blocks[-1].element_size))
    return chunks


def unique_parameters(chunks: Iterable[WorkloadChunk]) -> tuple[ParameterSpec, ...]:
    """Return the parameters of several chunks without duplicates."""
    return tuple({param.name: param for chunk in chunks for param in chunk.parameters}.values())


def tied_parameters_by_stages(
    blocks: Sequence[Block], sizes: Sequence[int], stages: int, trained: Container[str]
) -> dict[tuple[int, ...], list[str]]:
    """Return the names of parameters tied across pipeline stages, keyed by those stages.

    Args:
        blocks: Blocks of the model.
        sizes: Number of blocks per chunk. Chunk p runs on stage `p % stages`.
        trained: Names of the parameters that receive a gradient. Others are ignored.
    """
    stages_by_name, begin = dict[str, set[int]](), 0
    for index, size in enumerate(sizes):
        for block in blocks[begin : begin + size]:
            for name in filter(trained.__contains__, block.tied_parameters):
                stages_by_name.setdefault(name, set()).add(index % stages)
        begin += size
    names_by_stages = dict[tuple[int, ...], list[str]]()
    for name, owners in stages_by_name.items():
        if len(owners) > 1:
            names_by_stages.setdefault(tuple(sorted(owners)), []).append(name)
    return names_by_stages


def merge_multi_output_blocks(blocks: Sequence[Block]) -> tuple[Block, ...]:
    """Merge adjacent blocks until each needs only the previous block's return value."""
    merged = list[Block]()
    for block in blocks:
        if merged and not merged[-1].has_single_output:
            block = _merge_blocks(merged.pop(), block)
        merged.append(block)
    return tuple(merged)


def merge_tied_blocks(blocks: Sequence[Block]) -> tuple[Block, ...]:
    """Form a chain without tied parameters by merging tied blocks and all blocks between them."""
    blocks = merge_multi_output_blocks(blocks)
    last = {name: index for index, block in enumerate(blocks) for name in block.tied_parameters}
    merged, end = list[Block](), -1
    for index, block in enumerate(blocks):
        merged.append(block if index > end else _merge_blocks(merged.pop(), block))
        end = max([end, index, *(last[name] for name in block.tied_parameters)])
    return tuple(replace(block, tied_parameters=()) for block in merged)


def group_blocks(blocks: Sequence[Block], sizes: Sequence[int]) -> list[Block]:
    """Merge runs of `sizes[i]` consecutive blocks. Each result has the output of its last block."""
    rest = iter(blocks)
    return [reduce(_merge_blocks, islice(rest, size)) for size in sizes]


def _merge_blocks(first: Block, second: Block) -> Block:
    shared = tuple(dict.fromkeys((*first.tied_parameters, *second.tied_parameters)))
    return replace(second, modules=(*first.modules, *second.modules), tied_parameters=shared)


def as_block_chain(workload: Workload, *, allow_tied: bool = False) -> Workload:
    """Return the workload with blocks merged so that each can run on its own device. Cached.

    Args:
        allow_tied: Whether blocks may share parameters, with one copy per device.
    """
    cache: dict[bool, Workload] = workload.__dict__.setdefault("chain", {})
    if allow_tied not in cache:
        blocks = (merge_multi_output_blocks if allow_tied else merge_tied_blocks)(workload.blocks)
        cache[allow_tied] = workload if blocks == workload.blocks else replace(workload, blocks=blocks)
    return cache[allow_tied]
