"""The step hooks of D-PSGD, which average a model with its neighbors'."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist
from torch import Tensor

from geartrain.distributed.averaging import gossip_graphs
from geartrain.distributed.averaging.model_average import FlatTensors
from geartrain.distributed.averaging.replica_groups import ReplicaGroup, float_buffers, l2_distance
from geartrain.distributed.collectives.p2p import post_batched_send_recv, wait_all
from geartrain.distributed.collectives.surviving_ranks import average_over_survivors
from geartrain.training.core.buckets import BucketLayout, bucket_layouts, flatten_parameters, trainable_parameters
from geartrain.training.strategy_api import (
    BucketExchange,
    Context,
    GradientSyncHooks,
    TrainingLoop,
)

if TYPE_CHECKING:
    from geartrain.strategies.decentralized.dpsgd.strategy import DPSGD


class _NeighborModelAverager:
    """Exchanges models with graph neighbors. The local model is not modified until `combine`."""

    def __init__(self, strategy: DPSGD, seed: int, replica_group: ReplicaGroup, flats: Sequence[Tensor]) -> None:
        self._graph = strategy.graph
        self._seed = seed
        self._replica_group = replica_group
        self._flats = flats
        degree = len(gossip_graphs.in_neighbors(self._graph, replica_group.count)[replica_group.index])
        self._recv_buffers: list[list[Tensor]] = []  # one model per neighbor
        for _ in range(degree):
            self._recv_buffers.append([torch.empty_like(flat) for flat in flats])
        self._works: list[dist.Work] = []

    def start(self, step: int) -> None:
        replica_group = self._replica_group
        group = self._replica_group.leaders
        assert group is not None, "only leaders exchange"
        # A random ring follows from the seed and the step, so all workers agree on it without a message.
        sources_by_replica = gossip_graphs.in_neighbors(self._graph, replica_group.count, self._seed, step)
        sources = sources_by_replica[replica_group.index]
        targets = gossip_graphs.out_neighbors(sources_by_replica)[replica_group.index]
        receives = []
        for source, buffers in zip(sources, self._recv_buffers, strict=True):
            receives += [(buffer, source) for buffer in buffers]
        sends = []
        for target in targets:
            sends += [(flat, target) for flat in self._flats]
        self._works = post_batched_send_recv(receives, sends, group)

    def combine(self) -> None:
        wait_all(self._works)  # the sends too, since they read the tensors that are changed next
        self._works.clear()
        weight = 1 / (len(self._recv_buffers) + 1)
        for index, flat in enumerate(self._flats):
            flat.mul_(weight)
            for neighbor_model in self._recv_buffers:
                flat.add_(neighbor_model[index], alpha=weight)


class _AllReduceModelAverager:
    """Averages over all workers by all-reducing a copy, so that the model stays usable meanwhile."""

    def __init__(self, replica_group: ReplicaGroup, flats: Sequence[Tensor]) -> None:
        self._replica_group = replica_group
        self._flats = flats
        self._copies = [torch.empty_like(flat) for flat in flats]
        self._works: list[dist.Work] = []

    def start(self, step: int) -> None:
        for flat, copy in zip(self._flats, self._copies, strict=True):
            copy.copy_(flat)
            work = dist.all_reduce(copy, group=self._replica_group.leaders, async_op=True)
            assert work is not None, "every leader is in the group"
            self._works.append(work)

    def combine(self) -> None:
        wait_all(self._works)
        self._works.clear()
        for flat, copy in zip(self._flats, self._copies, strict=True):
            torch.mul(copy, 1 / self._replica_group.count, out=flat)


class DPSGDHooks(GradientSyncHooks):
    """Training-step hooks for decentralized SGD, which averages models with neighboring workers.

    Gradients are all-reduced only among workers that share one model replica, such as those of a node.
    """

    owns_step = True
    sums_gradients = True  # over the replica group only; see `gradient_group`
    saved = ("_step",)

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
        self._mixer: _NeighborModelAverager | _AllReduceModelAverager | None = None
        if replica_group.is_leader and replica_group.count > 1:
            if strategy.graph == "uniform":
                self._mixer = _AllReduceModelAverager(replica_group, self._flats)
            else:
                self._mixer = _NeighborModelAverager(strategy, ctx.seed, replica_group, self._flats)

    def _flat_model(self, loop: TrainingLoop, layouts: Sequence[BucketLayout]) -> list[Tensor]:
        """Return the model as flat tensors that are sent and modified in place."""
        return [flatten_parameters(layout) for layout in layouts]

    def gradient_group(self, ctx: Context) -> dist.ProcessGroup | None:
        return self._replica_group.members

    def before_forward(self) -> None:
        if self._overlaps:
            self._start_model_exchange()

    def after_backward(self) -> None:
        super().after_backward()
        self._replica_group.all_reduce(self._buckets.flat_buffers)

    def step(self, optimizer_step: Callable[[], Any]) -> None:
        if self._overlaps:  # the exchange began before forward
            self._average_with_neighbors()
            optimizer_step()
        else:
            optimizer_step()
            self._start_model_exchange()
            self._average_with_neighbors()
        self._step += 1

    def _start_model_exchange(self) -> None:
        if self._mixer is not None:
            self._mixer.start(self._step)

    def _average_with_neighbors(self) -> None:
        with torch.no_grad():
            if self._mixer is not None:
                self._mixer.combine()
            self._replica_group.broadcast(self._flats)

    def step_metrics(self) -> Mapping[str, float]:
        """Return the L2 distance of this replica from the mean of all replicas, every `consensus_every` steps.

        If several workers share a replica, only the first reports it.
        """
        every = self._strategy.consensus_every
        group = self._replica_group.leaders
        if every == 0 or self._step % every != 0 or group is None:
            return {}
        with torch.no_grad():
            center = [flat.clone() for flat in self._flats]
            average_over_survivors(center, group, range(self._replica_group.count))
        if self._ctx.uses_meta_tensors:
            return {}
        return {"consensus_distance": l2_distance(self._flats, center)}

    def finish(self) -> None:
        """At the end of training, replace this worker's model with the mean of all workers' models."""
        tensors = [*self._flats, *float_buffers(self._model)]
        if self._replica_group.leaders is not None and self._replica_group.count > 1:
            with torch.no_grad():
                average_over_survivors(tensors, self._replica_group.leaders, range(self._replica_group.count))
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
