"""Hybrid sharding: FSDP within each node, and replication across nodes."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from geartrain.core.job_shape import JobShape
from geartrain.strategies.model_parallel.fsdp import FSDP
from geartrain.strategies.model_parallel.parallel import Parallel
from geartrain.strategies.model_parallel.preset import ParallelPreset

if TYPE_CHECKING:
    pass


@dataclass(frozen=True, kw_only=True)
class HSDP(FSDP):
    """Shards the model within each node, and all-reduces gradient shards across nodes.

        w <- all-gather                             within the node
        g <- all-reduce(reduce-scatter(g))          within the node, then across nodes

    Differs from the paper: nothing.

    Args:
        dp_shard: number of workers that share one copy of the sharded state; 0: those of one node.

    Costs, per worker and step: those of `fsdp` within a node of S workers, and 1/S of an all-reduce across nodes.

    Use it if the training state fits on one node, and links between nodes are slower than those inside.

    Example:
        >>> str(HSDP(dp_shard=8))
        'hsdp:dp_shard=8'

    Source: Zhao and others, 2023, arXiv 2304.11277, section 3.2.2.
    """

    name = "hsdp"
    summary = "hybrid sharding: fsdp within each node, replicas across nodes"

    def __post_init__(self) -> None:
        ParallelPreset.__post_init__(self)  # unlike in FSDP, dp_shard may be 1: a node may have a single device

    def resolve_options(self, job: JobShape) -> ParallelPreset:
        return FSDP.resolve_options(self._with_intra_node_sharding(job.nodes), job)

    def parallel_on_nodes(self, nodes: Sequence[int]) -> Parallel:
        return self._with_intra_node_sharding(nodes).parallel(len(nodes))

    def _with_intra_node_sharding(self, nodes: Sequence[int]) -> HSDP:
        if self.dp_shard:
            return self
        # With unequal nodes, only a common divisor of their sizes keeps every group inside one node.
        group_size = math.gcd(*Counter(nodes).values())
        return replace(self, dp_shard=max(1, group_size // self.tp))
