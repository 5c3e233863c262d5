"""DistGNN's aggregation on one CPU: the source nodes are split into blocks whose features stay in the cache.

    for each block of source nodes:
        for each target v:  sum[v] <- sum[v] + the features of v's in-neighbors in this block

The features are then read from memory once, instead of once per edge. But each block passes over all sums again, so a
sparse graph has a single block. So has one whose neighbors have nearby numbers. The paper's inner loop is vectorized
code, generated at run time, that writes each sum once. On x86, so is that of `embedding_bag`.

Source: Md and others, 2021, arXiv 2104.06700, from a reader's notes. The rule for the number of blocks is ours.
"""

from __future__ import annotations

import math
from functools import cached_property

import torch
from torch import Tensor

from geartrain.common.compute_accounting import add_simulated_op_time, untimed
from geartrain.common.op_cost import OpCost
from geartrain.papers.shared.graph.message_passing import NeighborSum, SortedEdges
from geartrain.simulator.capture.current_device import simulated_device
from geartrain.simulator.capture.op_cost import dtype_key

# These sizes are fixed, because the blocks decide the order of summation, which should not depend on the processor.
_CORE_CACHE_BYTES = 2**20
_SHARED_CACHE_BYTES = 40 * 2**20

_MIN_EDGES_PER_PASS = 32
"""The mean number of a target's edges in a block. With fewer, the passes over the sums cost much of the gain."""

_TARGETS_PER_TILE = 8192
"""Targets that one call sums. A temporary for all of them would be allocated anew for every block."""

_MAX_CACHE_SPEEDUP = 4
"""With n blocks, rows are gathered about sqrt(n) times as fast, up to this factor. Both are fitted to one Xeon core."""


def count_blocks(num_nodes: int, num_edges: int, row_bytes: int) -> int:
    """Return the number of blocks of source nodes, for features of `row_bytes` bytes per node.

    There are enough to fit in the cache of a core, or as many as the edges allow. If even the shared cache cannot hold
    those, there is one.

    Example:
        >>> count_blocks(num_nodes=232_965, num_edges=114_600_000, row_bytes=4 * 602)  # Reddit
        15
    """
    feature_bytes = num_nodes * row_bytes
    enough = math.ceil(feature_bytes / _CORE_CACHE_BYTES)
    most = num_edges // (num_nodes * _MIN_EDGES_PER_PASS)
    num_blocks = max(1, min(enough, most))
    if feature_bytes / num_blocks > _SHARED_CACHE_BYTES:
        return 1
    return num_blocks


class BlockedSum(NeighborSum):
    """A neighbor sum that uses cache blocking on a CPU, in forward and backward. Only its rounding differs."""

    def __init__(self, edge_index: Tensor, num_nodes: int, weights: Tensor | None = None) -> None:
        super().__init__(edge_index, num_nodes, weights)
        self._tiles: dict[int, list[tuple[slice, SortedEdges]]] = {}  # by the number of blocks

    def _sum(self, features: Tensor) -> Tensor:
        row_bytes = features.shape[1] * features.element_size()
        num_blocks = count_blocks(len(features), self._edge_index.shape[1], row_bytes)
        if num_blocks == 1 or not _runs_on_cpu(features):
            return super()._sum(features)
        if self._median_edge_span * row_bytes < _CORE_CACHE_BYTES:  # consecutive targets already share their sources
            return super()._sum(features)
        # The simulator knows no caches, so it would charge these operators more than a single block.
        with untimed():
            if num_blocks not in self._tiles:
                self._tiles[num_blocks] = self._split_into_tiles(num_blocks)
            sums = torch.zeros_like(features, dtype=torch.promote_types(features.dtype, torch.float32))
            for targets, edges in self._tiles[num_blocks]:
                sums[targets].add_(edges.sum(features))
            sums = sums.to(features.dtype)
        add_simulated_op_time(self._cost(features, num_blocks))
        return sums

    @cached_property
    def _median_edge_span(self) -> int:
        """The median distance between the numbers of an edge's two nodes."""
        source, target = self._edge_index
        with untimed():
            return int((source - target).abs_().median())

    def _split_into_tiles(self, num_blocks: int) -> list[tuple[slice, SortedEdges]]:
        """Return, block after block, each range of targets with its edges from that block, if it has any."""
        source, target = self._edge_index
        num_nodes = len(self.counts)
        block_and_target = source // math.ceil(num_nodes / num_blocks) * num_nodes + target
        order = block_and_target.argsort(stable=True)
        counts_by_block = torch.bincount(block_and_target, minlength=num_blocks * num_nodes).view(num_blocks, -1)

        tiles = []
        first_edge = 0
        for block_counts in counts_by_block:
            for first_target in range(0, num_nodes, _TARGETS_PER_TILE):
                targets = slice(first_target, first_target + _TARGETS_PER_TILE)
                counts = block_counts[targets]
                edges = order[first_edge : first_edge + int(counts.sum())]
                first_edge += len(edges)
                if len(edges) > 0:
                    weights = None if self._weights is None else self._weights[edges]
                    tiles.append((targets, SortedEdges(source[edges], weights, counts.cumsum(0) - counts)))
        return tiles

    def _cost(self, features: Tensor, num_blocks: int) -> OpCost:
        """Return the cost of one sum. Rows that are found in the cache cause no memory traffic."""
        source = self._edge_index[0]
        gathered_numel = len(source) * features.shape[1]
        cache_speedup = min(math.sqrt(num_blocks), _MAX_CACHE_SPEEDUP)
        gathered_bytes = gathered_numel * features.element_size() / cache_speedup
        sum_bytes = 2 * num_blocks * features.nbytes  # each block reads and writes them
        edge_bytes = source.nbytes
        if self._weights is not None:
            edge_bytes += self._weights.nbytes
        return OpCost(
            "cache-blocked neighbor sum",
            flop=gathered_numel,
            nbytes=gathered_bytes + sum_bytes + edge_bytes,
            dtype=dtype_key(features.dtype),
            num_kernels=2 * len(self._tiles[num_blocks]),
        )


def _runs_on_cpu(features: Tensor) -> bool:
    """Return whether the device that holds `features`, or that is simulated with them, is a CPU."""
    device_and_model = simulated_device()
    if device_and_model is None:
        return features.is_cpu
    device, _ = device_and_model
    return device.efficiency_profile is None  # only GPUs have one
