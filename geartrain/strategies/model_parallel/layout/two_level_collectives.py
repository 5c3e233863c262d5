"""Decomposition of a collective into smaller ones within and across groups of ranks, such as nodes.

Source: Wu et al., PaRO (2023, arXiv 2310.06003), where overlapping the two levels is called HO-Ring.
"""

from __future__ import annotations

from geartrain.core.layout import CollectiveKind, MeshAxes, ParallelLayout
from geartrain.core.splits import even_split_size


def two_level_phases(kind: CollectiveKind, axes: MeshAxes) -> list[tuple[CollectiveKind, MeshAxes]]:
    """Return the collectives that together equal `kind` over `axes`, whose first axis connects the groups."""
    across = axes[:1]
    within = axes[1:]
    if kind == "all_gather":
        return [(kind, across), (kind, within)]
    if kind == "reduce_scatter":
        return [(kind, within), (kind, across)]
    return [("reduce_scatter", within), ("all_reduce", across), ("all_gather", within)]


def two_level_chunk_sizes(layout: ParallelLayout, axes: MeshAxes, numel: int, element_size: int) -> list[int]:
    """Return the elements per rank in each chunk of a hierarchical collective, or [] if it runs in one level.

    Args:
        numel: Elements of the unsharded buffer, which is padded to a multiple of the number of ranks.
    """
    if len(axes) < 2 or numel * element_size < layout.overlap.two_level_min_size:
        return []
    shard_numel = -(-numel // layout.size(axes))
    count = min(layout.overlap.two_level_chunks, shard_numel)
    return [even_split_size(shard_numel, count, index) for index in range(count)]
