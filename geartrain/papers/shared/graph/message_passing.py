"""Makes PyTorch Geometric layers compute on a subgraph what they would compute on the whole graph.

The subgraph is a sampled neighborhood, or a partition whose nodes may have replicas on other ranks. Only aggregation
over edges is replaced. `subgraph_check` tests whether that is enough for a given model.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import cached_property
from typing import Any, Protocol

import torch
from torch import Tensor, nn
from torch.nn import functional

from geartrain.common.errors import StrategyError
from geartrain.core.model.side_effects import override_attributes
from geartrain.papers.shared.graph.networks import import_graph_library

_SUM_OR_MEAN_AGGREGATIONS = ("add", "sum", "mean")


class CrossPartitionReducer(Protocol):
    """Combines per-node values of shape `(nodes, width)` over all graph partitions that hold the node.

    Attributes:
        includes_all_replicas: Whether every sum is complete, so that its number of edges is known in advance.
    """

    includes_all_replicas: bool

    def sum(self, values: Tensor) -> Tensor:
        """Return each graph node's values summed over all partitions that hold it. This is differentiable."""

    def max(self, values: Tensor) -> Tensor:
        """Return each graph node's maximum over all partitions that hold it, without a gradient."""


@dataclass(frozen=True)
class SortedEdges:
    """The incoming edges of consecutive graph nodes, sorted by target.

    Attributes:
        sources, weights: One entry per edge. The weights are None if all are 1.
        offsets: The position of each target's first edge.
    """

    sources: Tensor
    weights: Tensor | None
    offsets: Tensor

    def sum(self, features: Tensor) -> Tensor:
        """Return the `(targets, width)` weighted sums of the sources' rows of the contiguous `features`."""
        weights = None
        if self.weights is not None:
            weights = self.weights.to(features.dtype)
        # With a bag of sources for each target, `embedding_bag` is a fused gather and sum.
        return functional.embedding_bag(self.sources, features, self.offsets, mode="sum", per_sample_weights=weights)


class NeighborSum:
    """Sums the features of each node's in-neighbors without creating one message per edge.

    Args:
        weights: A constant factor for each edge.

    Attributes:
        counts: The number of summands of each node.
    """

    def __init__(self, edge_index: Tensor, num_nodes: int, weights: Tensor | None = None) -> None:
        self.counts = torch.bincount(edge_index[1], minlength=num_nodes)
        self._edge_index = edge_index
        self._weights = weights

    @cached_property
    def transposed(self) -> NeighborSum:
        """The neighbor sum over the reversed graph edges, which is the backward pass of this one."""
        return type(self)(self._edge_index.flip(0), len(self.counts), self._weights)

    def __call__(self, features: Tensor) -> Tensor:
        if len(features) == 0:
            return features.clone()
        if features.requires_grad:
            sums: Tensor = _NeighborSumFunction.apply(features, self)  # type: ignore[no-untyped-call]
            return sums
        return self._sum(features.contiguous())

    def _sum(self, features: Tensor) -> Tensor:
        return self._sorted_edges.sum(features)

    @cached_property
    def _sorted_edges(self) -> SortedEdges:
        source, target = self._edge_index
        order = target.argsort(stable=True)
        weights = None if self._weights is None else self._weights[order]
        return SortedEdges(source[order], weights, self.counts.cumsum(0) - self.counts)


class _NeighborSumFunction(torch.autograd.Function):
    """Reuses the sorted reverse edges in backward, where `embedding_bag` would sort them in every step."""

    @staticmethod
    def forward(ctx: Any, features: Tensor, neighbor_sum: NeighborSum) -> Tensor:
        ctx.neighbor_sum = neighbor_sum
        return neighbor_sum(features.detach())

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> tuple[Tensor, None]:
        return ctx.neighbor_sum.transposed(grad), None


@dataclass(eq=False)
class LocalGraph:
    """The edges of the subgraph on which one rank runs message passing.

    Attributes:
        edge_index: Shape `(2, edges)`, in local node numbers.
        edge_inputs: The weights or features of these edges; see `NodeGraph`.
        full_degrees: The local nodes' rows of `compute_gcn_degrees` for the whole graph.
        is_root: Marks one replica of each node. None if nodes have no replicas.
        kernel: The class that sums over these edges.
    """

    edge_index: Tensor
    edge_inputs: dict[str, Tensor]
    full_degrees: Tensor
    is_root: Tensor | None = None
    kernel: type[NeighborSum] = NeighborSum

    @cached_property
    def neighbor_sum(self) -> NeighborSum:
        return self.kernel(self.edge_index, len(self.full_degrees))

    @cached_property
    def neighbor_sum_without_self_loops(self) -> NeighborSum:
        source, target = self.edge_index
        return self.kernel(self.edge_index[:, source != target], len(self.full_degrees))

    @cached_property
    def weighted_sum_without_self_loops(self) -> NeighborSum:
        keep = self.edge_index[0] != self.edge_index[1]
        return self.kernel(self.edge_index[:, keep], len(self.full_degrees), self.edge_inputs["edge_weight"][keep])


def is_attention_layer(module: nn.Module) -> bool:
    """Return whether `module` is one of the graph attention layers that can be partitioned."""
    layers = import_graph_library().nn
    return type(module) in (layers.GATConv, layers.GATv2Conv)


@contextmanager
def patch_layers_for_subgraph(
    model: nn.Module, subgraph: LocalGraph, reducer: CrossPartitionReducer | None = None
) -> Iterator[None]:
    """Adapt the message-passing layers of `model` to `subgraph` within this context.

    Args:
        reducer: Combines the partial aggregates of replicas. If None, only local edges count.

    Raises:
        StrategyError: If a layer's partial aggregates cannot be combined.
    """
    with ExitStack() as undo:
        for layer in model.modules():
            if isinstance(layer, import_graph_library().nn.MessagePassing):
                patches = _MessagePassingAdapter(layer, subgraph, reducer).layer_attribute_patches()
                undo.enter_context(override_attributes(layer, patches))
        yield


@dataclass
class _MessagePassingAdapter:
    """Replacements for those methods of a PyG layer that reduce over a node's edges."""

    layer: Any
    subgraph: LocalGraph
    reducer: CrossPartitionReducer | None

    def layer_attribute_patches(self) -> dict[str, Any]:
        layer = self.layer
        layers = import_graph_library().nn
        if layer.aggr not in _SUM_OR_MEAN_AGGREGATIONS:
            if self.reducer is None:
                return {}
            raise StrategyError(f"{type(layer).__name__} aggregates with {layer.aggr}; only sum and mean can be split")
        overrides: dict[str, Any] = {}
        if self.reducer:
            overrides.update(aggregate=self._aggregate_messages)
        if type(layer) is layers.GCNConv and layer.normalize:
            # The layer itself would normalize by the degrees within the subgraph.
            overrides.update(normalize=False, propagate=self._propagate_with_full_degrees)
        elif type(layer) in (layers.SAGEConv, layers.GINConv):
            overrides.update(propagate=self._propagate_features)
        elif is_attention_layer(layer) and self.reducer:
            overrides.update(edge_updater=self._compute_attention_weights)
        return overrides

    def _reduce_sums_and_counts(self, sums: Tensor, counts: Tensor) -> tuple[Tensor, Tensor]:
        """Sum `(nodes, width)` neighbor sums and edge counts over graph partitions.

        The counts are returned as a column, clamped to at least 1.
        """
        counts = counts.to(sums.dtype).unsqueeze(1)
        if self.reducer:  # counts travel with the sums, so that a mean is right even if some replicas are missing
            totals = self.reducer.sum(torch.cat([sums, counts], 1))
            sums, counts = totals.split([sums.shape[1], 1], 1)
        return sums, counts.detach().clamp(min=1)

    def _propagate_with_full_degrees(self, edge_index: Tensor, x: Tensor, edge_weight: Tensor | None) -> Tensor:
        """Aggregate as `GCNConv` does, rescaling to make up for neighbors that are missing from the subgraph."""
        graph = self.subgraph
        is_weighted = edge_weight is not None
        has_other_weights = is_weighted and edge_weight is not graph.edge_inputs.get("edge_weight")
        if edge_index is not graph.edge_index or has_other_weights:
            raise StrategyError(
                "a GCNConv must get the graph's own edge_index and edge_weight, whose degrees are known in advance"
            )

        # GCN computes D^-1/2 (A + I) D^-1/2 x. Self-loops are added after the sum over partitions, to count only once.
        scale, loop_weights = self._gcn_scale_and_loop_weights(is_weighted, x.dtype)
        scaled = x * scale
        if is_weighted:
            neighbor_sum = graph.weighted_sum_without_self_loops
        else:
            neighbor_sum = graph.neighbor_sum_without_self_loops
        loop_terms = scaled if loop_weights is None else scaled * loop_weights
        if self.reducer and self.reducer.includes_all_replicas:
            return (loop_terms + self.reducer.sum(neighbor_sum(scaled))).mul_(scale)

        # Some neighbors are missing, so the sum over those present is scaled up to the node's full degree.
        sums, counts = self._reduce_sums_and_counts(neighbor_sum(scaled), neighbor_sum.counts)
        correction = graph.full_degrees[:, :1].to(x.dtype) / counts
        return torch.addcmul(loop_terms, sums, correction).mul_(scale)

    def _gcn_scale_and_loop_weights(self, is_weighted: bool, dtype: torch.dtype) -> tuple[Tensor, Tensor | None]:
        """Return two columns: each node's `degree ** -0.5`, and the weight of its self-loop (None if all are 1)."""
        # The columns are the edge count and, in a weighted graph, the weighted degree and the self-loop's weight.
        columns = self.subgraph.full_degrees.to(dtype).split(1, dim=1)
        degrees = columns[1] if is_weighted else columns[0]
        if not self.layer.add_self_loops:  # wrong if the graph has self-loops, which the verification detects
            loop_weights = torch.zeros_like(degrees)
        elif is_weighted:
            default_loop_weight = 2.0 if self.layer.improved else 1.0
            loop_weights = columns[2].nan_to_num(default_loop_weight)  # NaN: the node has no self-loop
        else:
            return (degrees + 1).rsqrt(), None
        scale = (degrees + loop_weights).rsqrt()
        return scale.masked_fill_(scale.isinf(), 0), loop_weights

    def _propagate_features(self, edge_index: Tensor, x: tuple[Tensor, Tensor], size: Any) -> Any:
        """Aggregate for a layer whose messages are the unchanged features of their source nodes."""
        if edge_index is not self.subgraph.edge_index or self.layer.flow != "source_to_target":
            return type(self.layer).propagate(self.layer, edge_index, x=x, size=size)
        neighbor_sum = self.subgraph.neighbor_sum
        return self._aggregate_across_partitions(neighbor_sum(x[0]), neighbor_sum.counts)

    def _aggregate_messages(self, inputs: Tensor, index: Tensor, dim_size: int, ptr: Tensor | None = None) -> Tensor:
        sums = inputs.new_zeros(dim_size, *inputs.shape[1:]).index_add_(0, index, inputs)
        counts = torch.bincount(index, minlength=dim_size)
        return self._aggregate_across_partitions(sums.flatten(1), counts).reshape(sums.shape)

    def _aggregate_across_partitions(self, sums: Tensor, counts: Tensor) -> Tensor:
        """Turn the sums over local edges into the layer's sum or mean over the edges of all graph partitions."""
        if self.layer.aggr == "mean":
            sums, counts = self._reduce_sums_and_counts(sums, counts)
            return sums / counts
        if self.reducer:
            return self.reducer.sum(sums)
        return sums

    def _compute_attention_weights(self, edge_index: Tensor, **inputs: Any) -> Tensor:
        """Return GAT's `(edges, heads)` weights, with the softmax taken over the edges of all graph partitions."""
        layer = self.layer
        is_root = self.subgraph.is_root
        assert self.reducer is not None and is_root is not None
        if inputs.get("edge_attr") is not None and layer.lin_edge is not None:
            raise StrategyError("attention over edge features cannot be partitioned")
        source, target = edge_index
        if "alpha" in inputs:  # GAT
            source_terms, target_terms = inputs["alpha"]
        else:  # GATv2
            source_terms, target_terms = inputs["x"]
        scores = source_terms.index_select(0, source) + target_terms.index_select(0, target)
        scores = functional.leaky_relu(scores, layer.negative_slope)
        if "x" in inputs:  # GATv2 applies its attention vector after the nonlinearity
            scores = (scores * layer.att).sum(-1)
        if layer.add_self_loops:  # the layer added a loop to every replica, but only one may count
            is_extra_loop = (source == target) & ~is_root[target]
            scores = scores.masked_fill(is_extra_loop.unsqueeze(1), -torch.inf)

        # A softmax over each node's edges, whose maximum and denominator both span the partitions.
        maxima = scores.new_full((len(is_root), layer.heads), -torch.inf)
        maxima.scatter_reduce_(0, target.unsqueeze(1).expand_as(scores), scores.detach(), "amax")
        weights = (scores - self.reducer.max(maxima)[target]).exp()
        totals = self.reducer.sum(torch.zeros_like(maxima).index_add_(0, target, weights))
        return functional.dropout(weights / totals.index_select(0, target), layer.dropout, layer.training)
