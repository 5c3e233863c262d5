"""What is gathered at a time when a model's parameters are sharded: its blocks, small ones with their neighbours.

unit        a run of blocks with at least 1/512 of the model (chosen: norms are not worth a collective)
the rest    parameters that blocks share, and those of no block: gathered before forward, kept until backward ends
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from math import prod

from geartrain.perf.workload.spec import Part

_LEAST = 1 / 512

Shape = Sequence[int]


def units(parts: Sequence[Part], shapes: Mapping[str, Shape]) -> list[tuple[str, ...]]:
    """The modules of each unit, in the order in which they run.

    Args:
        parts: the blocks of the model.
        shapes: of its trainable parameters, by name.
    """
    numels = {name: prod(shape) for name, shape in shapes.items()}
    least, found, filled = _LEAST * sum(numels.values()), list[tuple[str, ...]](), 0.0
    for part in parts:
        numel = sum(count for name, count in numels.items() if part.holds(name))
        if part.shared or not numel:
            continue
        if found and filled < least:
            found[-1], filled = (*found[-1], *part.modules), filled + numel
        else:
            found.append(part.modules)
            filled = numel
    if len(found) > 1 and filled < least:
        last = found.pop()
        found[-1] = (*found[-1], *last)
    return found


def held_by(unit: Collection[str], names: Sequence[str]) -> list[int]:
    """The positions of the parameters that lie in the modules of a unit."""
    part = Part(modules=tuple(unit), shape=())
    return [position for position, name in enumerate(names) if part.holds(name)]


def rows(extent: int, size: int) -> int:
    """Rows of a parameter that each of so many workers makes room for; some may have fewer, or none."""
    return -(-extent // size)


def own_rows(extent: int, size: int, place: int) -> int:
    """Rows of a parameter that one of so many workers has; maybe none."""
    each = rows(extent, size)
    return max(0, min(each, extent - each * place))


def padded(shape: Shape, size: int) -> int:
    """Elements of a parameter that each of so many workers sends when it is gathered."""
    return rows(shape[0], size) * prod(shape[1:])


def all_hold_some(shapes: Sequence[Shape], size: int) -> bool:
    """Whether each of so many workers has an element of some parameter."""
    return any(-(-shape[0] // rows(shape[0], size)) == size for shape in shapes if prod(shape))
