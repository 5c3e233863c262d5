"""Two-level all-reduce over intra-node and inter-node rings.

    intra-node reduce-scatter -> inter-node all-reduce of each shard -> intra-node all-gather

With N nodes of L ranks, local rank i holds shard i after the first phase and all-reduces it with local rank i of the
other nodes. If nodes differ in size, L is the smallest size, and each extra rank sends its tensor to one of the first L
of its node and receives the result at the end. Summation follows ring order on every engine.

For M bytes that divide evenly, each rank sends 2 (L - 1)/L M within the node in 2 (L - 1) messages, and 2 (N - 1)/N M/L
between nodes in 2 (N - 1) messages. A node's shared link carries 2 (N - 1)/N M.

    T = 2 (L - 1) (alpha_in + M/L / B_in) + 2 (N - 1) (alpha + M/N / B)        B: node link bandwidth

Use it when nodes have several ranks and intra-node links are much faster than inter-node links: a flat ring pays the
inter-node latency N L - 1 times. With one rank per node it equals the ring.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
import torch.distributed as dist
from torch import Tensor

from geartrain.comm.collectives import ring
from geartrain.comm.collectives.p2p import Subgroup, as_subgroup
from geartrain.comm.collectives.topology import build_hierarchy


def hierarchical_all_reduce(flat: Tensor, group: dist.ProcessGroup, nodes: Sequence[int]) -> None:
    """Sum `flat` in place over `group` with the two-level algorithm.

    Args:
        flat: 1-D tensor.
        group: Process group.
        nodes: Node of each group rank, as in `ctx.nodes`.
    """
    all_ranks = as_subgroup(group)
    rank = all_ranks.index
    hierarchy = build_hierarchy(nodes)

    # The inter-node rings need equally many ranks on every node. A surplus rank lets a delegate reduce for it.
    delegates = dict(hierarchy.surplus_rank_pairs())
    if rank in delegates:
        all_ranks.send(flat, delegates[rank])
        all_ranks.recv(flat, delegates[rank])
        return
    surplus_ranks = [surplus for surplus, delegate in delegates.items() if delegate == rank]
    if surplus_ranks:
        incoming = torch.empty_like(flat)
        for surplus in surplus_ranks:
            all_ranks.recv(incoming, surplus)
            flat.add_(incoming)

    node_index = 0
    while rank not in hierarchy.nodes[node_index]:
        node_index += 1
    node_ranks = hierarchy.nodes[node_index][: hierarchy.min_ranks_per_node]
    local_rank = node_ranks.index(rank)
    intra_node = Subgroup(group, node_ranks, local_rank)
    inter_node = Subgroup(group, [node[local_rank] for node in hierarchy.nodes], node_index)

    ring.reduce_scatter_in_place(flat, intra_node, shift=0)
    shard = ring.split_chunks(flat, intra_node.size)[local_rank]
    ring.all_reduce_in_place(shard, inter_node)
    ring.all_gather_in_place(flat, intra_node, shift=0)

    for surplus in surplus_ranks:
        all_ranks.send(flat, surplus)
