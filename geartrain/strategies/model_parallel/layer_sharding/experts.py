"""Expert parallelism and sharded embedding tables: rows travel by all-to-all to the rank that holds their weights.

The ranks hold different batches. A sharded parameter's gradient is already the sum over these batches.

Sources: Lepikhin et al.: GShard (2020, arXiv 2006.16668); Naumov et al.: DLRM (2019, arXiv 1906.00091).
"""

from __future__ import annotations

import inspect
import math
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from geartrain.core.model.side_effects import override_attributes
from geartrain.strategies.model_parallel.layer_sharding.autograd_collectives import ModelParallelGroup
from geartrain.strategies.model_parallel.layer_sharding.base import (
    Forward,
    ModuleSplit,
    local_parameter,
    wrap_forward,
)
from geartrain.strategies.model_parallel.layer_sharding.vocab_parallel import local_embedding_shard


def count_experts(module: nn.Module) -> int:
    """Return the number of experts that `module` holds, or 0 if it is not a stack of experts.

    As in Transformers, such a module stacks all parameters along dim 0 and takes three arguments: hidden states
    `(tokens, hidden_size)`, expert indices `(tokens, top_k)` and routing weights `(tokens, top_k)`.
    """
    parameters = list(module.parameters(recurse=False))
    stacked_matrices = [parameter for parameter in parameters if parameter.dim() == 3]
    if not stacked_matrices:
        return 0
    count = len(stacked_matrices[0])
    if count < 2 or any(parameter.shape[:1] != (count,) for parameter in parameters):
        return 0
    if len(inspect.signature(module.forward).parameters) != 3:
        return 0
    return count


class _AllToAllDispatcher:
    """Sends tokens by all-to-all to the ranks that hold their experts or embedding rows, and the results back.

    No token is dropped.

    Args:
        bins: Expert or table shard of each token, `(tokens,)`. Each rank owns `bins_per_rank` consecutive ones.

    Attributes:
        order: The permutation that sorts the tokens by bin, and thus by destination.
    """

    def __init__(self, group: ModelParallelGroup, bins: Tensor, bins_per_rank: int) -> None:
        self._group = group
        self.order = bins.argsort(stable=True)
        counts = bins.bincount(minlength=group.size * bins_per_rank).view(group.size, bins_per_rank)
        # A rank must know how many rows to expect, so the counts are exchanged first.
        self._incoming = group.all_to_all(counts, [1] * group.size, [1] * group.size)
        self._send = counts.sum(1).tolist()
        self._receive = self._incoming.sum(1).tolist()

    def dispatch_rows(self, rows: Tensor) -> Tensor:
        """Send rows, already sorted by destination, to the ranks that hold their experts or embeddings."""
        return self._group.differentiable_all_to_all(rows, self._send, self._receive)

    def local_expert_indices(self) -> Tensor:
        """Return the local expert or embedding-shard index of each received row."""
        # Rows arrive sorted by source rank, and then by bin.
        return torch.repeat_interleave(self._incoming.flatten()) % self._incoming.shape[1]

    def combine_rows(self, results: Tensor) -> Tensor:
        """Send results back to their source ranks, and return this rank's in the original order of its tokens."""
        returned = self._group.differentiable_all_to_all(results, self._receive, self._send)
        return returned[self.order.argsort()]

    def combine_masked_rows(self, results: Tensor, received_mask: Tensor, sent_mask: Tensor) -> Tensor:
        """Send back by all-to-all the results of only the masked rows, and return this rank's in the order sent."""
        send = torch.stack([part.sum() for part in received_mask.split_with_sizes(self._receive)])
        receive = torch.stack([part.sum() for part in sent_mask.split_with_sizes(self._send)])
        return self._group.differentiable_all_to_all(results, send.tolist(), receive.tolist())


class ExpertSplit(ModuleSplit):
    """Shards a mixture-of-experts layer evenly by expert. `count_experts` describes the supported modules."""

    gradients = "mean"

    def apply(self, module: nn.Module, group: ModelParallelGroup) -> None:
        local_experts = count_experts(module) // group.size
        names = [name for name, _ in module.named_parameters(recurse=False)]
        signature = inspect.signature(module.forward)

        def route(forward: Forward, /, *args: Any, **kwargs: Any) -> Any:
            hidden, experts, weights = signature.bind(*args, **kwargs).arguments.values()
            dispatch = _AllToAllDispatcher(group, experts.flatten(), local_experts)
            top_k = experts.shape[1]
            tokens = dispatch.dispatch_rows(hidden[dispatch.order // top_k])  # one copy per chosen expert
            chosen = dispatch.local_expert_indices()
            received = len(tokens)
            if not received:  # A dummy token keeps this rank in the backward pass, whose collectives need it.
                tokens = F.pad(tokens, (0, 0, 0, 1))
                chosen = chosen.new_zeros(1)
            shards = {name: local_parameter(module, name) for name in names}
            # The module sees top-1 routing with weight 1. The routing weights stay here, and are applied below.
            with override_attributes(module, {**shards, "num_experts": local_experts}):
                outputs = forward(tokens, chosen.unsqueeze(1), weights.new_ones(len(tokens), 1))
            outputs = dispatch.combine_rows(outputs[:received]).view(*experts.shape, -1)
            return (outputs * weights.unsqueeze(-1)).sum(1).to(outputs.dtype)

        for name in names:
            group.shard_parameter(module, name, 0)
        wrap_forward(module, route)


class EmbeddingTableSplit(ModuleSplit):
    """Shards an `nn.Embedding` or `nn.EmbeddingBag` by rows. The last rank may hold fewer than the others."""

    gradients = "mean"

    def apply(self, module: nn.Module, group: ModelParallelGroup) -> None:
        group.shard_parameter(module, "weight", 0, allow_uneven=True)
        is_bag = isinstance(module, nn.EmbeddingBag)
        forward = _sharded_embedding_bag if is_bag else _sharded_embedding_lookup
        module.forward = partial(forward, module, group)


def _owner_rank_and_local_row(table: Any, group: ModelParallelGroup, indices: Tensor) -> tuple[Tensor, Tensor]:
    """Return the rank that holds each embedding row of `indices`, and the row's index within that rank's shard."""
    shard_rows = math.ceil(table.num_embeddings / group.size)
    # Clamping assigns invalid indices to a rank, whose lookup then raises the usual error.
    ranks = (indices // shard_rows).clamp(0, group.size - 1)
    return ranks, indices - ranks * shard_rows


def _sharded_embedding_lookup(module: nn.Module, group: ModelParallelGroup, input: Tensor) -> Tensor:
    ranks, rows = _owner_rank_and_local_row(module, group, input.flatten())
    dispatch = _AllToAllDispatcher(group, ranks, 1)
    received = dispatch.dispatch_rows(rows[dispatch.order])
    vectors = F.embedding(received, **local_embedding_shard(module, group))
    return dispatch.combine_rows(vectors).view(*input.shape, vectors.shape[1])


def _sum_bags_on_owner_ranks(bag: Any, group: ModelParallelGroup, input: Tensor, offsets: Tensor | None) -> Tensor:
    """Sum each bag's embedding rows on the ranks that hold them, so that each returns at most one vector per bag."""
    indices, bag_ids, num_bags = _flatten_embedding_bag_indices(bag, input, offsets)
    ranks, rows = _owner_rank_and_local_row(bag, group, indices)
    dispatch = _AllToAllDispatcher(group, ranks, 1)
    # After sorting by rank, the rows of one bag that go to one rank are adjacent. They form one partial sum.
    keys = (ranks * num_bags + bag_ids)[dispatch.order]
    previous_keys = F.pad(keys, (1, 0), value=-1)[:-1]
    is_first = keys != previous_keys
    # The lowest bit marks the start of a partial sum, which saves a second all-to-all for the offsets.
    received = dispatch.dispatch_rows(2 * rows[dispatch.order] + is_first)
    starts = received % 2
    sums = F.embedding_bag(received // 2, local_parameter(bag, "weight"), starts.nonzero().flatten(), mode="sum")
    sums = dispatch.combine_masked_rows(sums, received_mask=starts, sent_mask=is_first)
    pooled = sums.new_zeros(num_bags, sums.shape[1]).index_add(0, keys[is_first] % num_bags, sums)
    if bag.mode == "sum":
        return pooled
    bag_sizes = bag_ids.bincount(minlength=num_bags).clamp(min=1)
    return pooled / bag_sizes.unsqueeze(1)


def _flatten_embedding_bag_indices(bag: Any, input: Tensor, offsets: Tensor | None) -> tuple[Tensor, Tensor, int]:
    """Return the indices given to an `nn.EmbeddingBag` without padding, the bag of each, and the number of bags."""
    indices = input.flatten().long()
    positions = torch.arange(len(indices), device=input.device)
    if offsets is None:
        bag_ids = positions // input.shape[1]
        num_bags = len(input)
    else:
        bag_ids = torch.searchsorted(offsets.long(), positions, right=True) - 1
        num_bags = len(offsets)
        if bag.include_last_offset:
            num_bags -= 1
    kept = bag_ids < num_bags
    if bag.padding_idx is not None:
        kept &= indices != bag.padding_idx
    return indices[kept], bag_ids[kept], num_bags


def _sharded_embedding_bag(
    bag: Any,
    group: ModelParallelGroup,
    input: Tensor,
    offsets: Tensor | None = None,
    per_sample_weights: Tensor | None = None,
) -> Tensor:
    if bag.mode != "max" and per_sample_weights is None:
        return _sum_bags_on_owner_ranks(bag, group, input, offsets)
    # Otherwise, fetch every row, and pool them here as if they were a small table.
    vectors = _sharded_embedding_lookup(bag, group, input.flatten())
    positions = torch.arange(input.numel(), device=input.device).view_as(input)
    padding = None
    if bag.padding_idx is not None:
        padding = len(vectors)
        vectors = F.pad(vectors, (0, 0, 0, 1))
        positions = positions.masked_fill(input == bag.padding_idx, padding)
    return F.embedding_bag(
        positions,
        vectors,
        offsets,
        mode=bag.mode,
        per_sample_weights=per_sample_weights,
        include_last_offset=bag.include_last_offset,
        padding_idx=padding,
    )
