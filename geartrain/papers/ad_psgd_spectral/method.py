"""AD-PSGD: workers train without blocking, while background tasks average pairs of models.

    X <- X W_k - lr * g(x_stale_i) e_i^T            one logical update; W_k averages one pair, both become (x_i + x_j)/2

    gradient loop     g = gradient at the last snapshot;  x <- x - lr * g;  take a snapshot of the current x
    background task   active worker:   s <- x;  send s to a random neighbor;  receive its y;  x <- x + (y - s)/2
                      passive worker:  receive s from any rank;  y <- x;  x <- x + (s - y)/2;  send y
    result            the mean of all models

Even workers are active and odd ones passive. Only active workers wait for a reply, so there is no deadlock. On the
passive side, "y <- x; x <- x + (s - y)/2" is one critical section. Both sides apply the same difference, so an exchange
preserves the sum of the two models even if either is updated meanwhile.

The gradient is evaluated at the snapshot from the end of the previous step, and applied to the current model.

At the end, an active worker's background task stops after its current exchange. Passive workers keep replying until all
have finished; then one all-reduce averages the models. A dead worker is detected by its exchange partners, which stop
contacting it, and is left out of the average. Gloo does not detect a worker that dies while a passive worker is
receiving its model; the run then ends at the engine's timeout.

In the hierarchical variant (H-ADPSGD), the workers of a node form a replica group that acts as one worker. Its leader
broadcasts x, all members compute and all-reduce gradients, and the leader applies them and averages.

Differs from the paper: the active side adds (y - s)/2 instead of setting x <- (x + y)/2. This is the same if x is still
s, and otherwise fully preserves a gradient applied during the exchange. Momentum stays local. With an odd number of
workers, the first and last are both active, so ring and exponential graphs have no edge between them. Floating-point
buffers (batch norm) stay local and are averaged at the end.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from math import inf
from statistics import fmean
from typing import Any

import torch.distributed as dist
from torch import Tensor

from geartrain.comm.averaging import gossip_graphs
from geartrain.comm.averaging.node_groups import assign_replica_groups
from geartrain.comm.averaging.replica_groups import ReplicaGroup, float_buffers, l2_distance
from geartrain.comm.collectives.surviving_ranks import CONNECTION_ERRORS, average_over_survivors, find_survivors
from geartrain.comm.gradients.sharded_optimizer import FlatShardOptimizer, shard_layout
from geartrain.common.compute_accounting import copy_or_simulate_copy
from geartrain.core.gradients.buckets import GradientBuckets, flatten_parameters
from geartrain.core.gradients.task_backward import TaskBackward
from geartrain.core.optim.optimizer_scope import OptimizerScope
from geartrain.core.options.fields import AccumulationOptions, Count
from geartrain.core.strategy import Requirements, Strategy
from geartrain.core.strategy_api import Batches, Context, StepResult, Task, Worker
from geartrain.core.sync.initial_sync import check_same_weights
from geartrain.core.task.initial_model import take_initial_model
from geartrain.core.worker import FROZEN_ACCESS
from geartrain.papers.ad_psgd_spectral.pairwise_averaging import (
    ActiveAverager,
    PairwiseModelAverager,
    PassiveAverager,
    SharedModel,
)
from geartrain.simulator.costs import terms as cost_terms
from geartrain.simulator.costs.model import CostModel
from geartrain.simulator.costs.step_budget import compute_by_group, mean_by_share, step_shares
from geartrain.simulator.costs.terms import (
    DEFAULT_COMPUTE,
    ComputeModel,
    Cost,
    Placement,
    Traffic,
    Workload,
    grouped_collective_cost,
)
from geartrain.simulator.descriptions import describes
from geartrain.strategies.decentralized.dpsgd import DPSGD


@dataclass(frozen=True, kw_only=True)
class ADPSGD(AccumulationOptions, Strategy):
    """Asynchronous decentralized parallel SGD: pairs of models are averaged in the background.

        x_i <- x_i - lr * g(x_stale_i)          in the gradient loop
        x_i, x_j <- (x_i + x_j)/2               in a background task, one random neighbor at a time

    Args:
        graph: "random": an active worker, which starts exchanges, averages with any passive one, which only responds,
            as in the paper; "ring": with one of its two neighbors; "exponential": with one that is 1, 3, 5, 9, ...
            ranks away, so that each of n workers has about 2 log2 n partners and models agree quickly.
        averages_per_step: largest number of averages per gradient of an active worker; none: it averages continuously,
            as in the paper. A limit saves bandwidth.
        hierarchical: the workers of a node sum their gradients and act as one.

    Costs: an exchange sends the model, S bytes, in one message in each direction. The number of exchanges depends on
    timing. Memory: four copies of the model (snapshot, shared copy, two exchange buffers), the gradients and the
    optimizer state.

        gradients per second   1/(t_grad + t_apply) per worker, independent of the others
        exchanges per second   1/(2 alpha + 2 S/B) per active worker, in parallel

    Here alpha is the latency of a message, B the link bandwidth, t_grad the time of forward and backward, and t_apply
    the time of an update.

    Use it if workers differ in speed, if their speed changes, or if the network is slow: a slow worker delays only the
    one that averages with it. Runs are not repeatable on real processes, because results depend on when messages
    arrive. Models with several data types and optimizers like LBFGS are rejected.

    Example:
        >>> str(ADPSGD(graph="ring", averages_per_step=1))
        'adpsgd:graph=ring,averages_per_step=1'
    """

    name = "adpsgd"
    summary = "asynchronous gossip: pairs of workers average their models in the background"
    paper = DPSGD.paper
    effect = "gossip"
    needs_dense_gradients = True
    requirements = Requirements(timing_dependent=True)
    attach_unsupported_reason = (
        "a background thread changes the model at any time, even during the loop's forward and backward; "
        "dpsgd averages with neighbors between steps"
    )
    on_lost_worker = "survives"
    on_resize = "own"

    graph: gossip_graphs.PairwiseGossipGraphName = "random"
    averages_per_step: Count | None = None
    hierarchical: bool = False

    @property
    def optimizer_split_granularity(self) -> OptimizerScope | None:
        return "model"

    def asynchronous_groups(self, nodes: Sequence[int]) -> Sequence[Sequence[int]]:
        return assign_replica_groups(nodes, hierarchical=self.hierarchical)

    def bind(self, ctx: Context, task: Task) -> Worker:
        return ADPSGDWorker(self, ctx, task)


@describes(ADPSGD)
class ADPSGDCostModel(CostModel):
    """The cost of a step of `adpsgd`."""

    strategy: ADPSGD

    def step_cost(
        self, workload: Workload, placement: Placement, batch: int, compute_model: ComputeModel = DEFAULT_COMPUTE
    ) -> Cost:
        strategy = self.strategy
        replica_groups = assign_replica_groups(
            placement.nodes[: placement.num_workers], hierarchical=strategy.hierarchical
        )
        leaders = [members[0] for members in replica_groups]
        compute = cost_terms.slowest_worker_compute(workload, placement, batch, compute_model)
        sent = [Traffic()] * placement.num_ranks
        intra_node_seconds = grouped_collective_cost("all_reduce", placement, workload, replica_groups, sent)
        intra_node_seconds += grouped_collective_cost("broadcast", placement, workload, replica_groups, sent)
        copy_seconds = cost_terms.memory_bound_op_time(placement, 2, 1, workload, compute_model)
        by_group = compute_by_group(workload, placement, batch, compute_model, replica_groups)
        busy_seconds = [times.forward_backward + times.update + copy_seconds for times in by_group]
        shares = step_shares(replica_groups, [seconds + intra_node_seconds for seconds in busy_seconds])
        compute_seconds = mean_by_share(busy_seconds, shares)
        step = compute_seconds + intra_node_seconds
        exchange_seconds = exchange_time(placement, leaders, workload.gradient_bytes, strategy.graph)
        exchanges_by_leader = self._model_exchanges_per_step(leaders, step, exchange_seconds)
        for leader, exchanges in exchanges_by_leader.items():
            sent[leader] += Traffic(nbytes=exchanges * workload.gradient_bytes, messages=exchanges)
        mixing_matrix = gossip_graphs.expected_pairwise_mixing_matrix(strategy.graph, len(leaders))
        gap = gossip_graphs.spectral_gap(mixing_matrix)
        return Cost(
            compute=compute_seconds,
            exposed_communication=intra_node_seconds,
            hidden_communication=min(exchange_seconds, step),
            sent=tuple(sent),
            memory=cost_terms.worker_memory(
                workload, compute.max_local_batch_size, gradients="moved", averaging=3 * workload.gradient_bytes
            ),
            notes=(
                f"an exchange sends exactly {workload.gradient_bytes} bytes each way; "
                "the exchanges per step are estimated without contention for a peer",
                f"spectral gap {gap:.4g} for {len(leaders)} replica group(s) on {strategy.graph} (mean mixing matrix): "
                f"an exchange leaves at most {1 - gap:.4g} of the squared consensus distance on average",
            ),
        )

    def _model_exchanges_per_step(
        self, leaders: Sequence[int], step_seconds: float, exchange_seconds: float
    ) -> dict[int, float]:
        """Return the expected number of pairwise model exchanges per step for each rank in `leaders`.

        Both the exchanges that a rank starts and those that it answers count.
        """
        strategy = self.strategy
        partners = gossip_graphs.bipartite_gossip_peers(strategy.graph, len(leaders))
        counts = dict.fromkeys(leaders, 0.0)
        max_exchanges = inf if strategy.averages_per_step is None else strategy.averages_per_step
        for active, peers in enumerate(partners):
            if not peers:  # a passive worker
                continue
            count = min(step_seconds / exchange_seconds, max_exchanges)
            counts[leaders[active]] += count
            for passive in peers:
                counts[leaders[passive]] += count / len(peers)
        return counts


class ADPSGDWorker(Worker):
    """Computes gradients on a snapshot of the model, and applies them to a copy that a background task averages.

    The snapshot is the storage of `model`, so forward and backward never see a change from the other thread.
    """

    parameter_access = FROZEN_ACCESS

    def __init__(self, strategy: ADPSGD, ctx: Context, task: Task) -> None:
        self._strategy = strategy
        self._ctx = ctx
        self._replica_group = ReplicaGroup(ctx, hierarchical=strategy.hierarchical)
        self.model = take_initial_model(task, ctx.seed).to(ctx.device)
        check_same_weights(self.model, ctx)
        self._backward = TaskBackward(
            task, self.model, self._replica_group.members, num_microbatches=strategy.num_microbatches
        )
        layout = shard_layout(self.model, 1, "even")
        self._trained_parameters = layout.parameters
        self._snapshot = flatten_parameters(layout)
        self._buckets = GradientBuckets([layout], lambda bucket: None, overlap=False)  # `step` does the all-reduce
        self._shared = SharedModel(ctx, self._snapshot.clone())
        shards = {0: (self._shared.flat, self._buckets.flat_buffers[0])}
        self._update = FlatShardOptimizer(task, self.model, layout, shards, "model")
        self._averager = self._make_averager()

    def _make_averager(self) -> PairwiseModelAverager | None:
        replica_group = self._replica_group
        ctx = self._ctx
        # All ranks create the group together, so this comes before any of them returns.
        group = ctx.group(replica_group.leader_ranks)  # reserved for the background task
        if group is None or replica_group.count == 1:
            return None
        partners = gossip_graphs.bipartite_gossip_peers(self._strategy.graph, replica_group.count)
        own_partners = partners[replica_group.index]
        if own_partners:
            return ActiveAverager(ctx, self._shared, group, partners=own_partners, index=replica_group.index)
        requesters = gossip_graphs.out_neighbors(partners)[replica_group.index]
        return PassiveAverager(ctx, self._shared, group, requesters=requesters)

    @property
    def replica_weight(self) -> float:
        return 1.0 if self._replica_group.is_leader else 0.0  # the others only have snapshots of their leader's

    def live_weights(self) -> dict[str, Tensor]:
        """See `AveragesInBackground`."""
        parts = self._shared.flat.split([parameter.numel() for parameter in self._trained_parameters])
        by_parameter = dict(zip(self._trained_parameters, parts, strict=True))
        weights = {}
        for name, parameter in self.model.named_parameters(remove_duplicate=False):
            if parameter in by_parameter:
                weights[name] = by_parameter[parameter].view_as(parameter)
        return weights

    def step(self, batches: Batches) -> StepResult:
        if self._averager is not None:
            self._averager.set_max_model_exchanges(self._strategy.averages_per_step or inf)
        batch = self._replica_group.reweight_batch(batches.take().to(self._ctx.device))
        loss = self._backward.backward_into_buckets(self._buckets, batch)
        self._replica_group.all_reduce(self._buckets.flat_buffers)
        if self._replica_group.is_leader:
            with self._shared.locked() as flat:
                self._update.clip_and_step()
                copy_or_simulate_copy(self._snapshot, flat)
        self._update.advance_lr_schedule()
        self._replica_group.broadcast([self._snapshot])
        mean_loss = None if self._ctx.uses_meta_tensors else loss.mean.item()
        return StepResult(mean_loss, batch.num_samples, items=loss.items)

    def pause(self) -> None:
        """Stop unlimited background model averaging while training on real processes is paused."""
        if self._averager is None:
            return
        if self._strategy.averages_per_step is None and not self._ctx.control_plane.has_virtual_clock:
            # A watchdog would take endless exchanges for progress, while this worker waits for one that hangs.
            self._averager.set_max_model_exchanges(0)

    def _pause_averaging_on_all_workers(self) -> tuple[int, ...]:
        """Wait until background model averaging has stopped on all ranks. Return the surviving replicas' indices."""
        leaders = self._replica_group.leaders
        device = self._ctx.device
        if self._averager is None or leaders is None:
            return (0,)
        self._averager.pause()
        return find_survivors(leaders, device)  # a barrier

    def state_dict(self) -> dict[str, Any]:
        self._pause_averaging_on_all_workers()
        # Leave in sync, because a resumed run could not reproduce the time that some ranks wait for others.
        with suppress(*CONNECTION_ERRORS):
            dist.barrier(group=self._ctx.workers)
        num_exchanges = self._averager.count if self._averager else 0
        return {
            "model": self.model.state_dict(),
            "backward": self._backward.state_dict(),
            "shared": self._shared.flat,
            "update": self._update.state_dict(),
            "exchanges": num_exchanges,
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.model.load_state_dict(state["model"])
        self._backward.load_state_dict(state["backward"])
        self._shared.flat.copy_(state["shared"])
        self._update.load_state_dict(state["update"])
        if self._averager is not None:
            self._averager.count = state["exchanges"]

    def finish(self) -> None:
        """At the end of training, replace the model with the mean of all replicas whose workers are still alive."""
        alive = self._pause_averaging_on_all_workers()
        tensors = [self._snapshot, *float_buffers(self.model)]
        with self._shared.locked() as flat:
            copy_or_simulate_copy(self._snapshot, flat)
            if self._replica_group.leaders is not None:
                average_over_survivors(tensors, self._replica_group.leaders, alive)
                if not self._ctx.uses_meta_tensors:
                    self._ctx.trace.count("consensus_distance", l2_distance([flat], [self._snapshot]))
            self._replica_group.broadcast(tensors)

    def close(self) -> None:
        self._buckets.close()
        self._backward.close()
        if self._averager is not None:
            self._averager.stop()


def exchange_time(
    placement: Placement, leaders: Sequence[int], nbytes: int, graph: gossip_graphs.PairwiseGossipGraphName = "random"
) -> float:
    """Return the mean seconds that two neighboring workers need to swap models; 0 if there are no such pairs.

    One swap takes 2 * (latency + `nbytes` / bandwidth).
    """
    pairs = []
    for active, peers in enumerate(gossip_graphs.bipartite_gossip_peers(graph, len(leaders))):
        pairs += [(leaders[active], leaders[passive]) for passive in peers]
    if not pairs:
        return 0.0
    if placement.homogeneous:  # all pairs take equally long
        pairs = pairs[:1]
    round_trips = []
    for active, passive in pairs:
        request = cost_terms.transfer_time(placement, [(active, passive, nbytes)])
        reply = cost_terms.transfer_time(placement, [(passive, active, nbytes)])
        round_trips.append(request + reply)
    return fmean(round_trips)
