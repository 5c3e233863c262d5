"""DistGNN: full-batch training of a graph neural network on a partitioned graph."""

from __future__ import annotations

import io
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Annotated, Any, Literal

import torch
import torch.distributed as dist

from geartrain.common.compute_accounting import untimed
from geartrain.common.errors import StrategyError
from geartrain.compare.conformance.claims import Claims, Equivalence
from geartrain.core.options.fields import Range
from geartrain.core.strategy import Paper, Strategy, TrainingEffect
from geartrain.core.strategy_api import Batch, Batches, Context, StepResult, Task, TaskWorker, Worker
from geartrain.core.task.evaluation import isolated_evaluation
from geartrain.papers.distgnn.cache_blocking import BlockedSum
from geartrain.papers.distgnn.model_check import check_model_can_be_partitioned
from geartrain.papers.distgnn.partition import GraphPartition, Partitioner, partition_graph
from geartrain.papers.distgnn.reducers import BlockingCrossPartitionReducer, DelayedCrossPartitionReducer
from geartrain.papers.shared.graph.batches import NodeBatch
from geartrain.papers.shared.graph.message_passing import (
    CrossPartitionReducer,
    LocalGraph,
    is_attention_layer,
    patch_layers_for_subgraph,
)
from geartrain.papers.shared.graph.networks import import_graph_library
from geartrain.papers.shared.graph.task import GRAPH_TASKS, GraphTask
from geartrain.simulator.descriptions import describes
from geartrain.strategies.data_parallel.ddp import DDP

_DEFAULT_DELAY = 5

AggregateExchange = Literal["exact", "forward", "delayed", "none"]


@dataclass(frozen=True, kw_only=True)
class DistGNN(Strategy):
    """Each worker holds a part of a graph's edges, and a replica of every node that they touch. A step is one epoch.

        in each layer:  partial[v] <- sum of the messages on this worker's edges into v
                        total[v]   <- sum of partial[v] over the replicas of v
        after backward: all-reduce the weight gradients

    On a CPU, GCN, GraphSAGE and GIN layers sum over one block of source nodes at a time, whose features stay in the
    cache. That needs a partition with at least 64 edges per node.

    Differs from the paper: by default, backward also sums over replicas, which gives the gradient of one process. Each
    training node counts once in the loss, not once per replica. Libra visits the edges in a fixed random order, and
    breaks ties without random numbers.

    Args:
        exchange: "exact": in forward and backward. "forward": in forward only (the paper's cd-0). "delayed": for some
            nodes in each step, in the background (cd-r). "none": workers see only their own edges (0c).
        delay: with exchange=delayed, one node in `delay` is exchanged per step, and is used that many steps later.
        partitioner: "libra", the paper's greedy vertex cut, or "metis".

    Costs, over all workers, for N nodes with R replicas each: a layer that aggregates d values sends 2 (R - 1) N d
    values in forward, and as many in an exact backward. A mean adds one to d, for the edge count. "delayed" divides the
    forward traffic by `delay`. A worker holds the features and activations of about R N / W nodes.

    Use it for a graph task that is too large or too slow for one device. Evaluation always uses exact aggregates.

    Example:
        >>> str(DistGNN(exchange="delayed", delay=3))
        'distgnn:exchange=delayed,delay=3'
    """

    name = "distgnn"
    summary = "graph neural networks: full-batch training on a partitioned graph"
    paper = Paper(
        title="DistGNN: Scalable Distributed Training for Large-Scale Graph Neural Networks",
        authors="Vasimuddin Md et al.",
        year=2021,
        venue="arXiv 2104.06700",
        section="the algorithms as in the authors' pull requests to DGL",
    )
    task_kind = GRAPH_TASKS
    on_resize = "equal"
    attach_unsupported_reason = "it partitions the graph of a GraphTask"

    exchange: AggregateExchange = "exact"
    delay: Annotated[int, Range(1, 1000)] = _DEFAULT_DELAY
    partitioner: Partitioner = "libra"

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.delay != _DEFAULT_DELAY and self.exchange != "delayed":
            raise StrategyError(f"distgnn: delay={self.delay} has no effect without exchange=delayed; add that option")

    @property
    def effect(self) -> TrainingEffect:
        return "exact" if self.exchange == "exact" else "subgraph"

    @property
    def has_layout_independent_state(self) -> bool:
        return self.exchange == "exact"

    @property
    def steps_per_period(self) -> int:
        return self.delay if self.exchange == "delayed" else 1

    def check_task(self, task: Task, num_workers: int) -> None:
        if self.partitioner == "metis":
            import_graph_library("pymetis")
        check_model_can_be_partitioned(task)
        if self.exchange == "delayed":
            modules = task.build_model(0).modules()
            if any(is_attention_layer(module) for module in modules):
                raise StrategyError("attention needs the current softmax over all edges of a node; use exchange=exact")

    def warnings_for_task(self, task: Task) -> tuple[str, ...]:
        return ("each step uses all training nodes, whatever the batch size",)

    def samples_per_step(self, task: Task, batch: int) -> int:
        return task.unwrap(GraphTask).graph_source.num_train_nodes

    def bind(self, ctx: Context, task: Task) -> Worker:
        return GraphPartitionWorker(ctx, task, self.partitioner, self.exchange, self.delay)

    def reshard_state(self, states: Sequence[dict[str, Any]], rank: int, num_workers: int) -> dict[str, Any]:
        """Keep the model and optimizer on resize, but drop the stale neighbor sums of the old graph partitions."""
        return {key: value for key, value in states[0].items() if key != "delayed"}


@describes(DistGNN)
class DistGNNClaims(Claims):
    """The results that `distgnn` must reproduce."""

    strategy: DistGNN
    matches_single_process = False  # the fused aggregation rounds differently

    def equivalences(self) -> tuple[Equivalence, ...]:
        if self.strategy.exchange == "exact":
            return ()
        return (Equivalence(self.strategy, "equals", DistGNN(), num_workers=1),)


class GraphPartitionWorker(TaskWorker):
    """Trains and evaluates on this rank's graph partition. See `DistGNN` for the options."""

    distributed_metrics: dict[str, float] | None = None

    def __init__(
        self, ctx: Context, task: Task, partitioner: Partitioner, exchange: AggregateExchange, delay: int
    ) -> None:
        # Without overlap, the gradient all-reduce cannot interleave with the exchanges in backward.
        super().__init__(ctx, task, DDP(overlap=False).attach, lambda batches: self._train_batch)
        with untimed():
            partition = _scatter_partitions(ctx, task.unwrap(GraphTask), partitioner).to(ctx.device)
            self.partition = partition
            self._subgraph = LocalGraph(
                partition.edge_index, partition.edge_inputs, partition.full_degrees, partition.is_root, BlockedSum
            )
            self._create_reducers(exchange, delay)
            self._train_batch = self._build_train_batch()
            if ctx.num_workers > 1:
                self.notes = (self._describe_partitions(partitioner),)

    def _create_reducers(self, exchange: AggregateExchange, delay: int) -> None:
        self._train_reducer: CrossPartitionReducer | None = None
        self._eval_reducer: CrossPartitionReducer | None = None
        self._delayed: DelayedCrossPartitionReducer | None = None
        ctx = self._ctx
        if ctx.num_workers == 1:
            return
        self._eval_reducer = BlockingCrossPartitionReducer(
            self.partition, ctx.workers, exchange_gradients=exchange == "exact"
        )
        if exchange == "delayed":
            group = ctx.group(range(ctx.num_workers))  # so that the gradient all-reduce does not queue behind it
            assert group is not None
            self._delayed = DelayedCrossPartitionReducer(self.partition, group, delay)
            self._train_reducer = self._delayed
        elif exchange != "none":
            self._train_reducer = self._eval_reducer

    def _build_train_batch(self) -> Batch:
        """Return the full-partition batch used in every step. Ranks that share a graph node split its loss equally."""
        partition = self.partition
        data = NodeBatch.from_mask(partition, partition.train_mask)
        shares = partition.num_replicas[data.nodes].double().reciprocal()
        self._loss_items = shares.sum().item()
        num_roots = int(partition.is_root[data.nodes].sum())  # counts each node on exactly one rank
        (num_train_nodes,) = self._sum_over_workers(num_roots)
        data = replace(data, loss_weights=shares / shares.sum())
        return Batch(data, num_roots, self._loss_items / num_train_nodes)

    def _describe_partitions(self, partitioner: str) -> str:
        partition = self.partition
        ctx = self._ctx
        # Each rank fills in its own entry, so the sum gathers them.
        edge_counts = [0] * ctx.num_workers
        edge_counts[ctx.rank] = partition.edge_index.shape[1]
        num_roots = int(partition.is_root.sum())
        replicas, nodes, *edges = self._sum_over_workers(partition.num_nodes, num_roots, *edge_counts)
        edge_range = f"{min(edges):,.0f} to {max(edges):,.0f}"
        return f"{partitioner}: {replicas / nodes:.2f} replicas per node, {edge_range} edges per worker"

    def _sum_over_workers(self, *values: float) -> list[float]:
        sums = torch.tensor(values, dtype=torch.float64, device=self._ctx.device)
        dist.all_reduce(sums, group=self._ctx.workers)
        return sums.tolist()

    def step(self, batches: Batches) -> StepResult:
        with patch_layers_for_subgraph(self.model, self._subgraph, self._train_reducer):
            result = super().step(batches)
        if self._delayed:
            self._delayed.end_step()
        return replace(result, items=self._loss_items)

    def prepare_evaluation(self) -> None:
        """Evaluate with up-to-date neighbor sums, so that the metrics are those of the model on the whole graph."""
        if type(self._task).evaluate is not GraphTask.evaluate:  # a custom evaluation runs on one rank
            return
        with isolated_evaluation(self.model), patch_layers_for_subgraph(self.model, self._subgraph, self._eval_reducer):
            batch = NodeBatch.from_mask(self.partition, self.partition.eval_mask & self.partition.is_root)
            sums = self._task.unwrap(GraphTask).sum_metrics(self.model, batch)
            count, *totals = self._sum_over_workers(len(batch.nodes), *sums.values())
        self.distributed_metrics = {}
        if count > 0:
            self.distributed_metrics = {name: total / count for name, total in zip(sums, totals, strict=True)}

    def state_dict(self) -> dict[str, Any]:
        state = super().state_dict()
        if self._delayed:
            state["delayed"] = self._delayed.state_dict()
        return state

    def load_state_dict(self, state: dict[str, Any]) -> None:
        super().load_state_dict(state)
        if self._delayed and "delayed" in state:
            self._delayed.load_state_dict(state["delayed"])

    def pause(self) -> None:
        if self._delayed:
            self._delayed.wait_for_transfers()

    def finish(self) -> None:
        self.pause()
        super().finish()


def _scatter_partitions(ctx: Context, task: GraphTask, partitioner: Partitioner) -> GraphPartition:
    """Return this rank's graph partition. Only rank 0 loads the graph, and it does not keep it."""
    if ctx.rank > 0:
        return _receive_partition(ctx)
    partitions = partition_graph(task.graph_source.load(cache=False), ctx.num_workers, partitioner)
    own = next(partitions)
    for rank, partition in enumerate(partitions, 1):
        buffer = io.BytesIO()
        torch.save(vars(partition), buffer)
        payload = torch.frombuffer(bytearray(buffer.getbuffer()), dtype=torch.uint8).to(ctx.device)
        dist.send(torch.tensor([len(payload)], device=ctx.device), group=ctx.workers, group_dst=rank)
        dist.send(payload, group=ctx.workers, group_dst=rank)
    return own


def _receive_partition(ctx: Context) -> GraphPartition:
    size = torch.zeros(1, dtype=torch.long, device=ctx.device)
    dist.recv(size, group=ctx.workers, group_src=0)
    payload = torch.empty(int(size), dtype=torch.uint8, device=ctx.device)
    dist.recv(payload, group=ctx.workers, group_src=0)
    buffer = io.BytesIO(payload.cpu().numpy().data)
    with torch.sparse.check_sparse_tensor_invariants():
        return GraphPartition(**torch.load(buffer, weights_only=True))
