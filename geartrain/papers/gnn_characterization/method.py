"""Data-parallel training of a graph neural network on sampled neighborhoods."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import Annotated

import numpy as np
import torch
from torch import Tensor, nn

from geartrain.common.compute_accounting import add_simulated_op_time, untimed
from geartrain.common.errors import StrategyError
from geartrain.common.op_cost import host_device_copy_cost, host_memory_copy_cost
from geartrain.compare.conformance.claims import Claims, Equivalence
from geartrain.core.options.fields import Range
from geartrain.core.strategy import Paper, Strategy
from geartrain.core.strategy_api import Batch, Batches, Context, StepResult, Task, TaskWorker, Worker
from geartrain.papers.gnn_characterization.sampler import NeighborSampler
from geartrain.papers.shared.graph.batches import GraphBatches, NodeBatch
from geartrain.papers.shared.graph.data import NodeGraph, compute_gcn_degrees, select_rows
from geartrain.papers.shared.graph.message_passing import LocalGraph, patch_layers_for_subgraph
from geartrain.papers.shared.graph.subgraph_check import find_subgraph_output_mismatch
from geartrain.papers.shared.graph.task import GRAPH_TASKS, GraphTask
from geartrain.simulator.capture.op_cost import stored_bytes
from geartrain.simulator.compute.host_work import host_graph_sampling_cost
from geartrain.simulator.descriptions import describes
from geartrain.strategies.data_parallel.ddp import DDP

_UNSUPPORTED_OPTIONS = "a layer has options or hooks that change its aggregation, such as a reversed flow"


@dataclass(frozen=True, kw_only=True)
class NeighborSampling(Strategy):
    """Each worker trains on the sampled neighborhoods of its share of a batch of graph nodes.

        sample     up to fanouts[k] incoming edges of each node in hop k, on the host
        gather     the features of the sampled nodes that the device has not cached
        copy       edges and features to the device
        compute    forward and backward on this subgraph, then all-reduce the gradients

    Differs from the paper: one thread per worker loads each batch when it is needed, instead of four that prefetch.
    GCN layers normalize by the degrees of the whole graph, as they do in evaluation.

    Args:
        fanouts: edges per node in each hop, beginning at the batch's nodes; give one number per layer.
        cache: fraction of the nodes, by descending degree, whose features stay on the device. Results do not change.

    Costs the all-reduce of `ddp`, and the loading of up to b (1 + f1 + f1 f2) nodes per worker for a local
    batch b and fanouts f1-f2. The workers of a machine share its cores and its memory bandwidth.

    Use it for a graph task whose graph fits in host memory once per worker. Evaluation runs on the whole graph.

    Example:
        >>> NeighborSampling(fanouts="15-10-5").fanout_per_hop
        (15, 10, 5)
    """

    name = "neighbor_sampling"
    summary = "graph neural networks: data-parallel mini-batches of sampled neighborhoods"
    paper = Paper(
        title="Characterizing and Understanding Distributed GNN Training on GPUs",
        authors="Haiyang Lin et al.",
        year=2022,
        venue="arXiv 2204.08150",
        section="the measured training loop, from the abstract and a reader's summary",
    )
    effect = "subgraph"
    task_kind = GRAPH_TASKS
    on_resize = "equal"
    attach_unsupported_reason = "it samples the graph of a GraphTask; in your own sampling loop, attach ddp"

    fanouts: str = "25-10"
    cache: Annotated[float, Range(0, 1)] = 0.0

    def __post_init__(self) -> None:
        super().__post_init__()
        if not re.fullmatch(r"[1-9]\d{0,17}(-[1-9]\d{0,17})*", self.fanouts):
            raise StrategyError(f"{self.name}: fanouts={self.fanouts!r}; give a positive number per layer, like 25-10")

    @property
    def fanout_per_hop(self) -> tuple[int, ...]:
        return tuple(int(fanout) for fanout in self.fanouts.split("-"))

    def check_task(self, task: Task, num_workers: int) -> None:
        too_wide = (
            f"its output for a node depends on more than the {len(self.fanout_per_hop)} hop(s) of "
            f"fanouts={self.fanouts}. Give one fanout per layer; pooling over nodes and layers other than GCNConv that "
            "compute degrees are not supported"
        )
        # First check the patched layers alone, and then whether the sampled hops cover all that the model reads.
        reason = find_subgraph_output_mismatch(
            task, _forward_whole_graph, training=True, likely_cause=_UNSUPPORTED_OPTIONS
        )
        if not reason:
            reason = find_subgraph_output_mismatch(
                task, self._forward_on_full_neighborhoods, training=False, likely_cause=too_wide
            )
        if reason:
            raise StrategyError(f"neighbor_sampling cannot train this model: {reason}.\n  single trains any model")

    def _forward_on_full_neighborhoods(self, model: nn.Module, graph: NodeGraph) -> tuple[Tensor, Tensor]:
        """Return a few nodes, and the output for each when the model sees only its complete neighborhood."""
        unlimited = [graph.edge_index.shape[1]] * len(self.fanout_per_hop)
        sampler = NeighborSampler(graph.edge_index, graph.num_nodes, unlimited)
        degrees = compute_gcn_degrees(graph)
        seeds = torch.arange(4)
        outputs = []
        for seed in seeds.split(1):
            nodes, edges, edge_ids = sampler.sample(seed, np.random.default_rng(0))
            edge_inputs = graph.select_edge_attributes(edge_ids)
            with patch_layers_for_subgraph(model, LocalGraph(edges, edge_inputs, degrees[nodes])):
                node_outputs = model(select_rows(graph.features, nodes), edges, **edge_inputs)
            outputs.append(node_outputs[0])  # the seed is the first node
        return seeds, torch.stack(outputs)

    def samples_per_step(self, task: Task, batch: int) -> int:
        return min(batch, task.unwrap(GraphTask).graph_source.num_train_nodes)

    def bind(self, ctx: Context, task: Task) -> Worker:
        return SampledGraphWorker(ctx, task, self.fanout_per_hop, self.cache)


@describes(NeighborSampling)
class NeighborSamplingClaims(Claims):
    """The results that `neighbor_sampling` must reproduce."""

    strategy: NeighborSampling
    matches_single_process = False

    def equivalences(self) -> tuple[Equivalence, ...]:
        return (Equivalence(replace(self.strategy, cache=0.5), "equals", replace(self.strategy, cache=0.0)),)


class SampledGraphWorker(TaskWorker):
    """Trains data-parallel on sampled neighborhoods of a graph in host memory.

    Each step logs `sample_seconds`, `gather_seconds`, `copy_seconds`, `feature_bytes` and `cache_hit_rate`.
    """

    def __init__(self, ctx: Context, task: Task, fanouts: Sequence[int], cache_fraction: float) -> None:
        # `step` samples the batch before the base class asks for it, since the layers must be patched for its edges.
        super().__init__(ctx, task, DDP().attach, lambda batches: self._sampled_batch)
        self._sampled_batch = Batch(None, 0)
        self._step_values: dict[str, float] = {}
        with untimed():
            graph = task.unwrap(GraphTask).graph_source.load()
            self._graph = graph
            self._sampler = NeighborSampler(graph.edge_index, graph.num_nodes, fanouts)
            self._degrees = compute_gcn_degrees(graph)
            self._cache = NodeFeatureCache(graph, cache_fraction, ctx.device)

    def step(self, batches: Batches) -> StepResult:
        assert isinstance(batches, GraphBatches)
        self._sampled_batch, subgraph = self._load_batch(batches)
        with patch_layers_for_subgraph(self.model, subgraph):
            result = super().step(batches)
        return replace(result, values={**result.values, **self._step_values})

    def _load_batch(self, batches: GraphBatches) -> tuple[Batch, LocalGraph]:
        """Prepare the next mini-batch. In simulation, this counts as CPU time rather than device time."""
        with self._timed_phase("sample"):
            with untimed():
                seeds, weight = batches.take_seed_nodes()
                rng = np.random.default_rng(int(torch.randint(2**62, ())))  # PyTorch is seeded per step and rank
                nodes, edges, edge_ids = self._sampler.sample(seeds, rng)
            add_simulated_op_time(host_graph_sampling_cost(edges.shape[1]))
        with self._timed_phase("gather"):
            with untimed():
                missed = select_rows(self._graph.features, self._cache.find_uncached_nodes(nodes))
                edge_inputs = self._graph.select_edge_attributes(edge_ids)
                degrees = self._degrees[nodes]
                labels = self._graph.labels[seeds]
            add_simulated_op_time(host_memory_copy_cost(stored_bytes([missed, *edge_inputs.values()])))
        with self._timed_phase("copy"):
            device = self._ctx.device
            copied_bytes = stored_bytes([missed, edges, degrees, labels, *edge_inputs.values()])
            missed = missed.to(device)
            edges = edges.to(device)
            degrees = degrees.to(device)
            labels = labels.to(device)
            edge_inputs = {name: values.to(device) for name, values in edge_inputs.items()}
            add_simulated_op_time(host_device_copy_cost(copied_bytes))

        self._step_values["feature_bytes"] = stored_bytes([missed])
        self._step_values["cache_hit_rate"] = (len(nodes) - len(missed)) / max(len(nodes), 1)
        features = self._cache.merge_cached_and_fetched_features(nodes, missed)
        seed_positions = torch.arange(len(seeds))  # the sampler lists the seeds first
        data = NodeBatch(features, edges, edge_inputs, seed_positions, labels)
        return Batch(data, len(seeds), weight), LocalGraph(edges, edge_inputs, degrees)

    @contextmanager
    def _timed_phase(self, name: str) -> Iterator[None]:
        begin = self._ctx.clock.now()
        with self._ctx.trace.span(name):
            yield
        self._step_values[f"{name}_seconds"] = self._ctx.clock.now() - begin


class NodeFeatureCache:
    """Caches on the device the features of the given fraction of graph nodes, those with the most outgoing edges."""

    def __init__(self, graph: NodeGraph, fraction: float, device: torch.device) -> None:
        degrees = torch.bincount(graph.edge_index[0], minlength=graph.num_nodes)
        cached = degrees.argsort(descending=True, stable=True)[: round(fraction * graph.num_nodes)]
        self._features = select_rows(graph.features, cached).to(device)
        self._row_by_node = torch.full((graph.num_nodes,), -1)  # -1: not cached
        self._row_by_node[cached] = torch.arange(len(cached))

    def find_uncached_nodes(self, nodes: Tensor) -> Tensor:
        """Return those of `nodes` that are not cached, in order."""
        return nodes[self._row_by_node[nodes] < 0]

    def merge_cached_and_fetched_features(self, nodes: Tensor, missed_features: Tensor) -> Tensor:
        """Return the features of all graph `nodes`, by merging the cached ones with the given uncached ones."""
        if len(missed_features) == len(nodes):
            return missed_features
        rows = self._row_by_node[nodes].to(missed_features.device)
        is_hit = rows >= 0
        # Rows cannot be assigned in a sparse tensor, so the two parts are concatenated and then put in order.
        misses_then_hits = torch.cat([missed_features, select_rows(self._features, rows[is_hit])])
        hit_numbers = len(missed_features) + is_hit.cumsum(0)  # counted from 1
        miss_numbers = (~is_hit).cumsum(0)
        positions = torch.where(is_hit, hit_numbers, miss_numbers) - 1
        return select_rows(misses_then_hits, positions)


def _forward_whole_graph(model: nn.Module, graph: NodeGraph) -> tuple[Tensor, Tensor]:
    """Return all nodes and their outputs from GNN layers adapted to subgraphs, with unchanged batch norm inputs."""
    whole_graph = LocalGraph(graph.edge_index, graph.edge_inputs, compute_gcn_degrees(graph))
    with patch_layers_for_subgraph(model, whole_graph):
        outputs = model(graph.features, graph.edge_index, **graph.edge_inputs)
    return torch.arange(graph.num_nodes), outputs
