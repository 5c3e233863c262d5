"""D-PSGD: each worker averages its model with its neighbors' and applies its own gradient.

    combine then adapt   x_i(k+1) = sum_j W_ij x_j(k) - lr * g_i(x_i(k))          X <- X W - lr G(X): D-PSGD
                         models are sent while gradients are computed
    adapt then combine   x_i(k+1) = sum_j W_ij (x_j(k) - lr * g_j(x_j(k)))        X <- (X - lr G(X)) W: cannot overlap
    result               the mean of all models, by one all-reduce at the end

W is the mixing matrix of a graph, see `geartrain.comm.averaging.mixing`. Delay-by-one is the uniform
graph, combine then adapt:

    x_i(k+1) = mean_j x_j(k) - lr * g_i(x_i(k))           an all-reduce of *models*, overlapped with compute

so the other workers' gradients are exactly one step old. In the hierarchical variant, the workers of a node form one
replica group:

    g = sum over the node of g_i (all-reduce);  node leaders exchange x;  x is broadcast within the node

Differs from the paper: its text was not read, so drawing the ring order from (seed, step) and the delay-by-one formula
are our choices. lr * g_i stands for the task's optimizer, whose momentum stays local. Weight decay applies to the
combined model. Buffers (batch norm) stay local and are averaged at the end. In a simulation, a worker gives the weight
of a lost neighbor to its own model.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, Literal

import torch
import torch.distributed as dist
from torch import Tensor

from geartrain.comm.averaging.flat_tensors import FlatTensors
from geartrain.comm.averaging.gossip_group import GossipGroup, NeighborTransfer
from geartrain.comm.averaging.mixing import GRAPH_NAMES, Mixing, format_graph, load_mixing, load_user_mixing
from geartrain.comm.averaging.node_groups import assign_replica_groups
from geartrain.comm.averaging.replica_groups import ReplicaGroup, float_buffers, l2_distance
from geartrain.comm.codecs.base import at_least_fp32
from geartrain.comm.codecs.random_k import RandomK
from geartrain.comm.collectives.p2p import wait_all
from geartrain.comm.collectives.surviving_ranks import CONNECTION_ERRORS
from geartrain.comm.exchange_options import CodecName
from geartrain.common.errors import IncompatibleComponents
from geartrain.core.gradients.buckets import BucketLayout, bucket_layouts, flatten_parameters, trainable_parameters
from geartrain.core.hooks import WorkerGroups
from geartrain.core.job_shape import JobShape
from geartrain.core.options.fields import Count, Proportion
from geartrain.core.stateful import Stateful
from geartrain.core.strategy import OnResize, Paper, Requirements, Strategy
from geartrain.core.strategy_api import (
    Batch,
    Batches,
    BucketExchange,
    Context,
    GradientSyncHooks,
    NoOpHooks,
    StepHooks,
    Task,
    TaskWorker,
    TrainingLoop,
)
from geartrain.strategies.checkpointing import CheckpointingStrategy


@dataclass(frozen=True, kw_only=True)
class DPSGD(CheckpointingStrategy):
    """Decentralized parallel SGD: models are averaged synchronously over a graph.

        x_i <- sum_j W_ij x_j - lr * g_i(x_i)        combine then adapt
        x_i <- sum_j W_ij (x_j - lr * g_j(x_j))      adapt then combine

    Here g_i is the gradient of worker i, x_i its model, and W_ij the averaging weight that it gives to worker j.

    Args:
        graph: "ring": a worker averages with its two neighbors, with weights 1/3; "random_ring": the same, in a new
            random order in every step; "exponential": with those 1, 2, 4, ... ranks before it; "uniform": with all, by
            an all-reduce. Or your own: edges like `0-1/1-2/2-0`, a file of edges "i j", or a CSV file of the rows of W;
            in Python also a networkx graph, an adjacency matrix or W itself. Edges get Metropolis weights.
        period: steps between two exchanges.
        codec: "none", or "random_k": only the weights at random positions are mixed, the same on all workers. Neighbors
            share no model, so they send weights and not changes, and any other lossy codec would damage those.
        density: fraction of the weights that "random_k" mixes; none: 0.01.
        order: "combine_then_adapt" sends models while gradients are computed, and with graph=uniform is the
            "delay-by-one" algorithm; "adapt_then_combine" sends them after the update.
        hierarchical: the workers of a node sum their gradients and act as one node of the graph.
        consensus_every: interval in steps at which to log the distance ||x_i - mean x|| from the mean model; 0: never.
            It costs an all-reduce of the models, which is counted.

    Costs, per exchange, for a model of S bytes and n workers: a worker sends S to each neighbor, which is 2 S on a ring
    with n > 2 and ceil(log2 n) S on the exponential graph; uniform: an all-reduce of S. Memory: one copy of the model
    per neighbor.

        T = max(t_grad, alpha + deg S/B) + t_apply       combine then adapt, deg messages sharing the worker's link
        T = t_grad + alpha + deg S/B + t_apply           adapt then combine
        T = max(t_grad, t_allreduce(S)) + t_apply        delay-by-one

    Here T is the step time, alpha the latency of a message, B the link bandwidth, t_grad the time of forward and
    backward, t_apply the time of an update, and deg the number of neighbors.

    Use it with many workers on a network with high latency or low bandwidth: on a ring, the traffic per worker does not
    grow with their number, and workers wait only for their neighbors, so a delay spreads by one neighbor per step. On a
    fixed ring of more than about 16 workers, models agree slowly; `random_ring` costs the same and is better. If
    workers differ in speed, use `adpsgd`.

    Example:
        >>> str(DPSGD(graph="random_ring"))
        'dpsgd:graph=random_ring'
    """

    name = "dpsgd"
    summary = "synchronous gossip: each step, workers average models with their neighbours in a graph"
    paper = Paper(
        title="Improving Efficiency in Large-Scale Decentralized Distributed Training",
        authors="Wei Zhang and others",
        year=2020,
        venue="arXiv 2002.01119",
        section="abstract; D-PSGD is arXiv 1705.09056, AD-PSGD arXiv 1710.06952, hierarchical arXiv 1907.05701; the "
        "analytical models are derived",
    )
    effect = "gossip"
    needs_dense_gradients = True
    on_lost_worker = "survives"

    graph: str | Any = "ring"
    order: Literal["combine_then_adapt", "adapt_then_combine"] = "combine_then_adapt"
    period: Count = 1
    codec: CodecName = "none"
    density: Proportion | None = None
    hierarchical: bool = False
    consensus_every: int = 0

    def __post_init__(self) -> None:
        if isinstance(self.graph, Path):
            object.__setattr__(self, "graph", str(self.graph))
        elif not isinstance(self.graph, str):
            object.__setattr__(self, "graph", format_graph(self.graph))
        super().__post_init__()
        if self.graph not in GRAPH_NAMES:
            load_user_mixing(self.graph)
        if self.codec not in ("none", "random_k"):
            raise IncompatibleComponents(
                f"{self.name}: gossip sends weights, not updates, and codec={self.codec} would corrupt them.\n"
                f"  use: codec=random_k, or a period; or local_sgd:codec={self.codec}, which sends changes"
            )
        if self.codec == "none" and self.density is not None:
            raise IncompatibleComponents(f"{self.name}: density={self.density} needs a codec.\n  use: codec=random_k")

    @property
    def mask(self) -> RandomK | None:
        """What selects the weights that are mixed, or None if all are."""
        if self.codec == "none":
            return None
        return RandomK() if self.density is None else RandomK(density=self.density)

    def create_schedule(self, ctx: Context, num_replicas: int, flats: Sequence[Tensor]) -> MixingSchedule:
        """Return what decides who mixes with whom. `flats` is the model, for a subclass that measures links."""
        return MixingSchedule(self.graph, num_replicas, ctx.seed)

    @property
    def requirements(self) -> Requirements:
        return Requirements(attachable=True)

    @property
    def on_resize(self) -> OnResize:
        return "own" if self.graph in GRAPH_NAMES else "refused"

    @property
    def steps_per_period(self) -> int:
        return math.lcm(self.period, self.consensus_every or 1)

    def resolve_options(self, job: JobShape) -> Strategy:
        if self.graph not in GRAPH_NAMES:  # report a graph of the wrong size before any rank starts
            load_mixing(self.graph, len(assign_replica_groups(job.nodes, hierarchical=self.hierarchical)))
        return self

    def bind(self, ctx: Context, task: Task) -> TaskWorker:
        replica_group = ReplicaGroup(ctx, hierarchical=self.hierarchical)

        def take_batch(batches: Batches) -> Batch:
            return replica_group.reweight_batch(batches.take())

        worker = self._create_worker(ctx, task, partial(DPSGDHooks, self, replica_group))
        worker.next_batch = take_batch
        return worker

    def attach(self, ctx: Context, loop: TrainingLoop) -> StepHooks:
        self._reject_checkpointing_in_attach()
        if ctx.num_workers == 1:
            return NoOpHooks()
        replica_group = ReplicaGroup(ctx, hierarchical=self.hierarchical)

        def weight_within_replica_group() -> float:
            return loop.batch_weight() * replica_group.count

        return AttachedDPSGDHooks(self, replica_group, ctx, replace(loop, batch_weight=weight_within_replica_group))


class MixingSchedule(Stateful):
    """Decides who mixes with whom in each exchange. All workers must get the same answer without a message."""

    def __init__(self, graph: str, num_replicas: int, seed: int) -> None:
        self._load = partial(load_mixing, graph, num_replicas, seed)
        self._fixed: Mixing | None = None
        if graph not in GRAPH_NAMES:
            self._fixed = self._load()

    def mixing(self, index: int) -> Mixing:
        """Return the mixing of the exchange number `index`. Called once for each."""
        return self._fixed or self._load(index)


class _NeighborAverager:
    """Exchanges tensors with the neighbors in a graph. They are not modified until `combine`."""

    def __init__(self, gossip: GossipGroup, replica: int, schedule: MixingSchedule) -> None:
        self._gossip = gossip
        self._replica = replica
        self._schedule = schedule
        self._recv_buffers: list[list[Tensor]] = []  # one model per neighbor
        self._weights: Sequence[float] = ()
        self._sources: Sequence[int] = ()
        self._transfers: list[NeighborTransfer] = []

    def start(self, index: int, flats: Sequence[Tensor]) -> None:
        mixing = self._schedule.mixing(index)
        self._sources = mixing.sources[self._replica]
        self._weights = mixing.weights[self._replica]
        while len(self._recv_buffers) < len(self._sources):
            self._recv_buffers.append([torch.empty_like(flat) for flat in flats])
        receives = []
        for source, buffers in zip(self._sources, self._recv_buffers, strict=False):
            receives += [(buffer, source) for buffer in buffers]
        sends = []
        for target in mixing.targets[self._replica]:
            sends += [(flat, target) for flat in flats]
        self._transfers = self._gossip.start(receives, sends)

    def combine(self, flats: Sequence[Tensor]) -> None:
        self._gossip.wait(self._transfers)  # the sends too, since they read the tensors that are changed next
        self._transfers.clear()
        own_weight, *neighbor_weights = self._weights
        neighbors = []
        for source, model, weight in zip(self._sources, self._recv_buffers, neighbor_weights, strict=False):
            if source in self._gossip.lost_neighbors:
                own_weight += weight
            else:
                neighbors.append((model, weight))
        for index, flat in enumerate(flats):
            # A sum in 16 bits would round, and so change even weights that are equal on all workers.
            total = flat.to(at_least_fp32(flat.dtype)).mul_(own_weight)
            for neighbor_model, weight in neighbors:
                total.add_(neighbor_model[index], alpha=weight)
            if total is not flat:
                flat.copy_(total)


class _AllReduceAverager:
    """Averages over all workers by all-reducing a copy, so that the model stays usable meanwhile."""

    def __init__(self, gossip: GossipGroup) -> None:
        self._gossip = gossip
        self._copies: list[Tensor] = []
        self._works: list[dist.Work] = []

    def start(self, index: int, flats: Sequence[Tensor]) -> None:
        if not self._copies:
            self._copies = [torch.empty_like(flat, dtype=at_least_fp32(flat.dtype)) for flat in flats]
        for flat, copy in zip(flats, self._copies, strict=True):
            copy.copy_(flat)
            work = dist.all_reduce(copy, group=self._gossip.survivors, async_op=True)
            assert work is not None, "every leader is in the group"
            self._works.append(work)

    def combine(self, flats: Sequence[Tensor]) -> None:
        try:
            wait_all(self._works)
        except CONNECTION_ERRORS as error:
            self._gossip.recover_from(error)
            return  # the survivors average again in the next exchange
        finally:
            self._works.clear()
        for flat, copy in zip(flats, self._copies, strict=True):
            torch.mul(copy, 1 / self._gossip.survivors.size(), out=flat)


class DPSGDHooks(GradientSyncHooks):
    """Training-step hooks for decentralized SGD, which averages models with neighboring workers.

    Gradients are all-reduced only among workers that share one model replica, such as those of a node.
    """

    owns_step = True
    sums_gradients = True  # over the replica group only; see `gradient_group`
    saved = ("_step", "_schedule")

    def __init__(self, strategy: DPSGD, replica_group: ReplicaGroup, ctx: Context, loop: TrainingLoop) -> None:
        self._strategy = strategy
        self._replica_group = replica_group
        self._ctx = ctx
        self._model = loop.model
        layouts = bucket_layouts(trainable_parameters(loop.model), None)
        self._flats = self._flat_model(loop, layouts)
        super().__init__(loop, layouts, BucketExchange(), ctx.workers, overlap=False)
        self._overlaps = strategy.order == "combine_then_adapt"
        self._step = 0
        self._schedule = strategy.create_schedule(ctx, replica_group.count, self._flats)
        self._mask = strategy.mask
        self._sent: Sequence[Tensor] = self._flats
        self._positions: list[Tensor] = []  # of the weights in `_sent`, if there is a mask
        self._mixer: _NeighborAverager | _AllReduceAverager | None = None
        self._gossip: GossipGroup | None = None
        if replica_group.leaders is not None:
            self._gossip = GossipGroup(ctx, replica_group.leaders, replica_group.leader_ranks)
        if self._gossip is not None and replica_group.count > 1:
            if strategy.graph == "uniform":
                self._mixer = _AllReduceAverager(self._gossip)
            else:
                self._mixer = _NeighborAverager(self._gossip, replica_group.index, self._schedule)

    def _flat_model(self, loop: TrainingLoop, layouts: Sequence[BucketLayout]) -> list[Tensor]:
        """Return the model as flat tensors that are sent and modified in place."""
        return [flatten_parameters(layout) for layout in layouts]

    def gradient_group(self, ctx: WorkerGroups) -> dist.ProcessGroup | None:
        return self._replica_group.members

    @property
    def _mixes_in_this_step(self) -> bool:
        return (self._step + 1) % self._strategy.period == 0

    def before_forward(self) -> None:
        if self._overlaps and self._mixes_in_this_step:
            self._start_model_exchange()

    def after_backward(self) -> None:
        super().after_backward()
        self._replica_group.all_reduce(self._buckets.flat_buffers)

    def step(self, optimizer_step: Callable[[], Any]) -> None:
        if not self._mixes_in_this_step:
            optimizer_step()
        elif self._overlaps:  # the exchange began before forward
            self._average_with_neighbors()
            optimizer_step()
        else:
            optimizer_step()
            self._start_model_exchange()
            self._average_with_neighbors()
        self._step += 1

    @torch.no_grad()
    def _start_model_exchange(self) -> None:
        if self._mixer is None:
            return
        index = self._step // self._strategy.period
        if self._mask is not None:  # all workers draw the same positions, so only values are sent
            generator = self._ctx.shared_rng(f"places {index}")
            samples = [self._mask.sample(flat, generator) for flat in self._flats]
            self._sent = [values for values, _ in samples]
            self._positions = [positions for _, positions in samples]
        self._mixer.start(index, self._sent)

    @torch.no_grad()
    def _average_with_neighbors(self) -> None:
        if self._mixer is not None:
            self._mixer.combine(self._sent)
            for flat, positions, values in zip(self._flats, self._positions, self._sent, strict=False):
                flat.index_copy_(0, positions, values)
        self._replica_group.broadcast(self._flats)

    def step_metrics(self) -> Mapping[str, float]:
        """Return the L2 distance of this replica from the mean of all replicas, every `consensus_every` steps.

        If several workers share a replica, only the first reports it.
        """
        every = self._strategy.consensus_every
        if every == 0 or self._step % every != 0 or self._gossip is None:
            return {}
        with torch.no_grad():
            center = [flat.clone() for flat in self._flats]
            self._gossip.average(center)
        if self._ctx.uses_meta_tensors:
            return {}
        return {"consensus_distance": l2_distance(self._flats, center)}

    def finish(self) -> None:
        """At the end of training, replace this worker's model with the mean of all workers' models."""
        tensors = [*self._flats, *float_buffers(self._model)]
        if self._gossip is not None and self._replica_group.count > 1:
            self._gossip.average(tensors)
        self._replica_group.broadcast(tensors)


class AttachedDPSGDHooks(DPSGDHooks):
    """Decentralized SGD hooks for a user-written training loop.

    They send copies of the parameters, so the model's storage stays as the user allocated it. Such a loop may change
    its weights until it steps, so the model exchange starts only then.
    """

    sums_gradients = False  # outside `TaskWorker`, True would promise that all replicas stay equal

    def _flat_model(self, loop: TrainingLoop, layouts: Sequence[BucketLayout]) -> list[Tensor]:
        self._copy = FlatTensors(trainable_parameters(loop.model))
        return self._copy.flats

    def step(self, optimizer_step: Callable[[], Any]) -> None:
        if self._is_user_loop:
            self.before_forward()
        super().step(optimizer_step)

    def _start_model_exchange(self) -> None:
        self._copy.pack_parameters()
        super()._start_model_exchange()

    def _average_with_neighbors(self) -> None:
        super()._average_with_neighbors()
        self._copy.unpack_parameters()

    def step_metrics(self) -> Mapping[str, float]:
        if self._strategy.consensus_every:
            self._copy.pack_parameters()
        return super().step_metrics()

    def finish(self) -> None:
        self._copy.pack_parameters()
        super().finish()
        self._copy.unpack_parameters()
