"""Grouping of a model's blocks into FSDP units, and shard size arithmetic.

Parameters that are shared or in no block are gathered before forward and kept until backward ends.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from math import prod

from geartrain.core.layout import ParallelLayout
from geartrain.core.model.analysis.structure import Block

Shape = Sequence[int]


def fsdp_unit_modules(blocks: Sequence[Block], shapes: Mapping[str, Shape], layout: ParallelLayout) -> list[str]:
    """Return the modules that are FSDP units of their own, in order. All other parameters form the root unit.

    A unit has no tied parameters, and either has its own plan or is large enough to be worth its own collectives.

    Args:
        blocks: Blocks of the model.
        shapes: Unsharded shapes of all parameters, including frozen ones, by name.
    """
    block_by_module = {}
    for block in blocks:
        for module in block.modules:
            block_by_module[module] = block
    numels = Counter[str]()
    for name, shape in shapes.items():
        numels[enclosing_module(name, block_by_module)] += prod(shape)
    min_numel = numels.total() / max(512, 4 * len(numels))
    units = []
    for module, block in block_by_module.items():
        if not numels[module] or block.tied_parameters:
            continue
        if numels[module] >= min_numel or layout.plan_for(module) != layout.default:
            units.append(module)
    return units


def enclosing_module(name: str, modules: Collection[str]) -> str:
    """Return the innermost of `modules` that contains the layer or parameter `name`, or "" if none does."""
    name = name.partition("#")[0]
    while name and name not in modules:
        name = name.rpartition(".")[0]
    return name


def padded_shard_numel(shape: Shape, world_size: int) -> int:
    """Return the number of elements each rank contributes to a parameter's all-gather."""
    rows_per_rank = -(-shape[0] // world_size)
    return rows_per_rank * prod(shape[1:])


def has_no_empty_shard(rows: int, num_shards: int) -> bool:
    """Return whether every rank gets a row if a tensor is split along dim 0 as by `torch.chunk`."""
    rows_per_rank = -(-rows // num_shards)
    return (num_shards - 1) * rows_per_rank < rows
