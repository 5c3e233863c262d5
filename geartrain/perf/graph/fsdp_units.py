"""Grouping of a model's blocks into FSDP units, and shard size arithmetic.

A unit is a run of blocks with at least 1/512 of the parameters, chosen so that norms get no collective of their own.
Parameters that are shared or in no block are gathered before forward and kept until backward ends.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from math import prod

from geartrain.perf.layout import ParallelLayout
from geartrain.perf.workload.spec import Block

_MIN_UNIT_FRACTION = 1 / 512

Shape = Sequence[int]


def unit_modules(blocks: Sequence[Block], shapes: Mapping[str, Shape], layout: ParallelLayout) -> list[str]:
    """Return the modules that are FSDP units of their own, in order. All other parameters form the root unit.

    A unit has no tied parameters, and either has its own plan or is large enough to be worth its own collectives.

    Args:
        blocks: Blocks of the model.
        shapes: Unsharded shapes of all parameters, including frozen ones, by name.
    """
    modules = {module: block for block in blocks for module in block.modules}
    numels = Counter[str]()
    for name, shape in shapes.items():
        numels[enclosing_module(name, modules)] += prod(shape)
    min_numel = numels.total() / max(512, 4 * len(numels))
    return [
        module
        for module, block in modules.items()
        if numels[module] and not block.tied_parameters
        if numels[module] >= min_numel or layout.plan_for(module) != layout.default
    ]


def enclosing_module(name: str, modules: Collection[str]) -> str:
    """Return the innermost of `modules` that contains the layer or parameter `name`, or "" if none does."""
    name = name.partition("#")[0]
    while name and name not in modules:
        name = name.rpartition(".")[0]
    return name


def group_into_units(blocks: Sequence[Block], shapes: Mapping[str, Shape]) -> list[tuple[str, ...]]:
    """Return the module names of each FSDP unit, in execution order.

    Args:
        blocks: Blocks of the model.
        shapes: Shapes of the trainable parameters, by name.
    """
    numels = {name: prod(shape) for name, shape in shapes.items()}
    min_numel, unit_modules, unit_numel = _MIN_UNIT_FRACTION * sum(numels.values()), list[tuple[str, ...]](), 0.0
    for block in blocks:
        numel = sum(count for name, count in numels.items() if block.contains(name))
        if block.tied_parameters or not numel:
            continue
        if unit_modules and unit_numel < min_numel:
            unit_modules[-1], unit_numel = (*unit_modules[-1], *block.modules), unit_numel + numel
        else:
            unit_modules.append(block.modules)
            unit_numel = numel
    if len(unit_modules) > 1 and unit_numel < min_numel:
        last = unit_modules.pop()
        unit_modules[-1] = (*unit_modules[-1], *last)
    return unit_modules


def unit_param_indices(unit: Collection[str], names: Sequence[str]) -> list[int]:
    """Return the indices in `names` of the parameters that belong to the modules of `unit`."""
    block = Block(modules=tuple(unit), shape=())
    return [position for position, name in enumerate(names) if block.contains(name)]


def padded_shard_rows(dim0: int, world_size: int) -> int:
    """Return the padded size of a shard along dim 0, `ceil(dim0 / world_size)`."""
    return -(-dim0 // world_size)


def local_shard_rows(dim0: int, world_size: int, group_rank: int) -> int:
    """Return the unpadded size of a rank's shard along dim 0, which may be zero."""
    rows_per_rank = padded_shard_rows(dim0, world_size)
    return max(0, min(rows_per_rank, dim0 - rows_per_rank * group_rank))


def padded_shard_numel(shape: Shape, world_size: int) -> int:
    """Return the number of elements each rank contributes to a parameter's all-gather."""
    return padded_shard_rows(shape[0], world_size) * prod(shape[1:])


def all_shards_nonempty(shapes: Sequence[Shape], world_size: int) -> bool:
    """Return whether every rank holds at least one element of some parameter."""
    return any(-(-shape[0] // padded_shard_rows(shape[0], world_size)) == world_size for shape in shapes if prod(shape))
