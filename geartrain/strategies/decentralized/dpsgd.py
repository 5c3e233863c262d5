"""DPSGD: every learner averages its model with its neighbours' and applies its own gradient; nobody sees them all.

    combine then adapt   x_i(k+1) = sum_j T_ji x_j(k) - lr * g_i(x_i(k))          X <- X T - lr G(X): D-PSGD
                         models travel while gradients are computed
    adapt then combine   x_i(k+1) = sum_j T_ji (x_j(k) - lr * g_j(x_j(k)))        X <- (X - lr G(X)) T: cannot overlap
    answer               the mean of all models, by one all-reduce at the end

T is the mixing matrix of a graph, see `geartrain.distributed.averaging.mixing`. Delay-by-one is the uniform graph, combine then
adapt:

    x_i(k+1) = mean_j x_j(k) - lr * g_i(x_i(k))           an all-reduce of *models* beside the gradient

so that others' gradients are exactly one step old. Hierarchical: the workers of a node are one learner.

    g = sum over the node of g_i (all-reduce);  node leaders exchange x;  x is handed out in the node (broadcast)

Differs from the paper: the ring's order is drawn from (seed, step) and the formula of delay-by-one is the one above,
both chosen, as the text was not read; lr * g_i is the task's optimizer, whose momentum stays local; what it makes of
the weights themselves (weight decay) it makes of the combined model; statistics in buffers (batch norm) stay local and
are averaged at the end.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Literal

import torch
import torch.distributed as dist
from torch import Tensor, nn

from geartrain.distributed import cost_terms
from geartrain.distributed.averaging import mixing
from geartrain.distributed.averaging.model_average import FlatTensors
from geartrain.distributed.averaging.replica_groups import (
    ReplicaGroup,
    buffers_of,
    collective_cost,
    distance,
    replica_groups_of,
)
from geartrain.distributed.collectives.messages import post_exchange, wait_all
from geartrain.distributed.collectives.survivors import mean
from geartrain.distributed.cost_terms import ROOFLINE, ComputeModel, Cost, Placement, Traffic, Workload
from geartrain.strategies import papers
from geartrain.strategies.data_parallel.synchronous import Synchronous
from geartrain.training.authoring import (
    Alone,
    Attachment,
    BucketExchange,
    Context,
    Equivalence,
    GradientAttachment,
    Loop,
    Needs,
    Strategy,
    Task,
    TaskWorker,
    Worker,
)
from geartrain.training.core.buckets import Layout, bucket_layouts, flat_parameters, trainable


@dataclass(frozen=True, kw_only=True)
class DPSGD(Strategy):
    """Decentralised parallel SGD: models are averaged over a graph, in step.

        x_i <- sum_j T_ji x_j - lr * g_i(x_i)        combine then adapt
        x_i <- sum_j T_ji (x_j - lr * g_j(x_j))      adapt then combine

    Args:
        graph: "ring": a worker averages with its two neighbours, with weights 1/3; "random_ring": the same, in a new
            random order in every step; "exponential": with those 1, 2, 4, ... places before it; "uniform": with all, by
            an all-reduce.
        order: "combine_then_adapt" sends models while gradients are computed, and with graph=uniform is delay-by-one;
            "adapt_then_combine" sends them after the update.
        hierarchical: the workers of a node sum their gradients and act as one node of the graph.
        consensus_every: write ||x_i - mean x|| into the step's record after every so many steps; 0: never. It costs an
            all-reduce of the models, which is counted.

    Costs, per step, for S bytes of a model, n learners: a learner sends S to each neighbour, 2 S on a ring for n > 2,
    ceil(log2 n) S on the exponential graph; uniform: an all-reduce of S. Memory: the model again for each neighbour.

        T = max(t_grad, alpha + deg S/B) + t_apply       combine then adapt, deg messages sharing the learner's wire
        T = t_grad + alpha + deg S/B + t_apply           adapt then combine
        T = max(t_grad, t_allreduce(S)) + t_apply        delay-by-one

    Use it with many workers on a network with high latency or low bandwidth: the traffic per worker does not grow with
    their number, and workers wait only for their neighbours, so a delay spreads by one neighbour per step. On a fixed
    ring of more than about 16 workers, models agree slowly; `random_ring` costs the same and is better. If workers
    differ in speed, use `adpsgd`.

    Example:
        >>> str(DPSGD(graph="random_ring"))
        'dpsgd:graph=random_ring'
    """

    name = "dpsgd"
    paper = papers.AD_PSGD_SPECTRAL
    effect = "gossip"
    needs = Needs(attachable=True)
    on_resize = "own"

    graph: mixing.Graph = "ring"
    order: Literal["combine_then_adapt", "adapt_then_combine"] = "combine_then_adapt"
    hierarchical: bool = False
    consensus_every: int = 0

    @property
    def cycle(self) -> int:
        return self.consensus_every or 1

    def bind(self, ctx: Context, task: Task) -> Worker:
        learner = ReplicaGroup(ctx, hierarchical=self.hierarchical)
        return TaskWorker(ctx, task, partial(_DPSGD, self, learner), lambda batches: learner.share_of(batches.take()))

    def attach(self, ctx: Context, loop: Loop) -> Attachment:
        if ctx.num_workers == 1:
            return Alone()
        learner = ReplicaGroup(ctx, hierarchical=self.hierarchical)
        return _InLoop(self, learner, ctx, replace(loop, share=lambda: loop.share() * learner.count))

    def equivalences(self) -> tuple[Equivalence, ...]:
        uniform = DPSGD(graph="uniform", order="adapt_then_combine")
        return (
            Equivalence(uniform, "close", Synchronous(), linear=True),
            Equivalence(DPSGD(graph="uniform"), "equals", DPSGD(), num_workers=2),
            Equivalence(DPSGD(graph="random_ring"), "equals", DPSGD(), num_workers=2),
            Equivalence(DPSGD(graph="exponential"), "equals", DPSGD(), num_workers=2),
        )

    # --- cost -------------------------------------------------------------------------------------------------------

    def cost(self, workload: Workload, place: Placement, batch: int, model: ComputeModel = ROOFLINE) -> Cost:
        learners = replica_groups_of(place.nodes[: place.num_workers], hierarchical=self.hierarchical)
        leaders = [members[0] for members in learners]
        compute = cost_terms.slowest(workload, place, batch, model)
        sent = [Traffic()] * place.num_ranks
        summing = collective_cost("all_reduce", place, workload, learners, sent)
        handing = collective_cost("broadcast", place, workload, learners, sent)
        mixed, passes, copies = self._mixing_cost(place, workload, leaders, sent)
        measured = [Traffic()] * place.num_ranks
        measuring = collective_cost("all_reduce", place, workload, [leaders], measured) if self.consensus_every else 0.0
        sent = [one + more.per(self.cycle) for one, more in zip(sent, measured, strict=True)]
        beside = compute.gradient + summing if self.order == "combine_then_adapt" else 0.0
        hidden = min(mixed, beside)
        combining = cost_terms.passes_time(place, *passes, workload, model) if passes[0] else 0.0
        return Cost(
            compute=compute.gradient + combining + compute.update,
            exposed_communication=summing + mixed - hidden + handing + measuring / self.cycle,
            hidden_communication=hidden,
            sent=tuple(sent),
            memory=cost_terms.worker_memory(
                workload,
                compute.samples,
                gradients="moved",
                afterwards=workload.gradient_bytes if self.consensus_every else 0,
                received=copies * workload.gradient_bytes,
            ),
            notes=(mixing.told(self.graph, len(leaders)), *self._remarks()),
        )

    def _mixing_cost(
        self, place: Placement, workload: Workload, leaders: Sequence[int], sent: list[Traffic]
    ) -> tuple[float, tuple[int, int], int]:
        """Seconds of the exchange; passes over the model and kernels of combining; copies of the model."""
        if len(leaders) == 1:
            return 0.0, (0, 0), 0
        if self.graph == "uniform":
            return collective_cost("all_reduce", place, workload, [leaders], sent), (4, 2), 1
        received = mixing.sources(self.graph, len(leaders))
        degree, nbytes = max(map(len, received)), workload.gradient_bytes
        for leader, those in zip(leaders, mixing.targets(received), strict=True):
            sent[leader] += Traffic(nbytes=len(those) * nbytes, messages=len(those))
        flows = [(leaders[j], leaders[i], nbytes) for i, those in enumerate(received) for j in those]
        return cost_terms.transfer_time(place, flows), (2 + 3 * degree, 1 + degree), degree

    def _remarks(self) -> Sequence[str]:
        remarks = []
        if self.graph == "random_ring":
            remarks.append("the time is that of the drawn order of step 0 where learners' links differ")
        if self.consensus_every:
            remarks.append(f"the mean over {self.consensus_every} steps, of which one measures the consensus distance")
        return remarks


class _Neighbours:
    """Models to and from the neighbours of a graph; the learner's own is only read until `combine`."""

    def __init__(self, strategy: DPSGD, seed: int, learner: ReplicaGroup, flats: Sequence[Tensor]) -> None:
        self._graph, self._seed, self._learner, self._flats = strategy.graph, seed, learner, flats
        degree = len(mixing.sources(self._graph, learner.count)[learner.index])
        self._room = [[torch.empty_like(flat) for flat in flats] for _ in range(degree)]
        self._works: list[dist.Work] = []

    def start(self, step: int) -> None:
        learner, group = self._learner, self._learner.leaders
        assert group is not None, "only leaders exchange"
        received = mixing.sources(self._graph, learner.count, self._seed, step)
        incoming = [(p, source) for source, room in zip(received[learner.index], self._room, strict=True) for p in room]
        outgoing = [(flat, target) for target in mixing.targets(received)[learner.index] for flat in self._flats]
        self._works = post_exchange(incoming, outgoing, group)

    def combine(self) -> None:
        wait_all(self._works)
        self._works.clear()
        weight = 1 / (len(self._room) + 1)
        for flat, *others in zip(self._flats, *self._room, strict=True):
            flat.mul_(weight)
            for other in others:
                flat.add_(other, alpha=weight)


class _Everybody:
    """The uniform graph: an all-reduce of a copy, so that the model can be used meanwhile."""

    def __init__(self, learner: ReplicaGroup, flats: Sequence[Tensor]) -> None:
        self._learner, self._flats = learner, flats
        self._copies = [torch.empty_like(flat) for flat in flats]
        self._works: list[dist.Work] = []

    def start(self, step: int) -> None:
        for flat, copy in zip(self._flats, self._copies, strict=True):
            copy.copy_(flat)
            work = dist.all_reduce(copy, group=self._learner.leaders, async_op=True)
            assert work is not None, "every leader is in the group"
            self._works.append(work)

    def combine(self) -> None:
        wait_all(self._works)
        self._works.clear()
        for flat, copy in zip(self._flats, self._copies, strict=True):
            torch.mul(copy, 1 / self._learner.count, out=flat)


class _DPSGD(GradientAttachment):
    """The gradients that it leaves are those of the learner."""

    owns_step = True
    saved = ("_step",)

    def __init__(self, strategy: DPSGD, learner: ReplicaGroup, ctx: Context, loop: Loop) -> None:
        self._strategy, self._learner, self._ctx, self._model = strategy, learner, ctx, loop.model
        layouts = bucket_layouts(trainable(loop.model), None)
        self._flats = self._flat_model(loop, layouts)
        super().__init__(loop, layouts, BucketExchange(), ctx.workers, overlap=False)
        self._overlaps = strategy.order == "combine_then_adapt"
        self._step = 0
        self._mixing: _Neighbours | _Everybody | None = None
        if learner.leads and learner.count > 1:
            everybody = strategy.graph == "uniform"
            made = (learner, self._flats)
            self._mixing = _Everybody(*made) if everybody else _Neighbours(strategy, ctx.seed, *made)

    def _flat_model(self, loop: Loop, layouts: Sequence[Layout]) -> list[Tensor]:
        """The learner's model, to be sent and changed in place."""
        return [flat_parameters(layout) for layout in layouts]

    def step_begins(self) -> None:
        if self._overlaps:
            self._send()

    def gradients_ready(self) -> None:
        super().gradients_ready()
        self._learner.sum(self._buckets.flats)

    def step(self, take: Callable[[], Any]) -> None:
        if self._overlaps:
            self._combine()
            take()
        else:
            take()
            self._send()
            self._combine()
        self._step += 1

    def _send(self) -> None:
        if self._mixing is not None:
            self._mixing.start(self._step)

    def _combine(self) -> None:
        with torch.no_grad():
            if self._mixing is not None:
                self._mixing.combine()
            self._learner.hand_out(self._flats)

    def record(self) -> Mapping[str, float]:
        """Now and then this learner's distance from the mean of all, on its leader."""
        every, group = self._strategy.consensus_every, self._learner.leaders
        if not every or self._step % every or group is None:
            return {}
        with torch.no_grad():
            center = [flat.clone() for flat in self._flats]
            mean(center, group, range(self._learner.count))
        return {} if self._ctx.meta else {"consensus_distance": distance(self._flats, center)}

    def finish(self) -> None:
        """The answer: the mean of all models."""
        tensors = [*self._flats, *buffers_of(self._model)]
        if self._learner.leaders is not None and self._learner.count > 1:
            with torch.no_grad():
                mean(tensors, self._learner.leaders, range(self._learner.count))
        self._learner.hand_out(tensors)


class _InLoop(_DPSGD):
    """In a loop of the user's, whose parameters stay where they are: models travel as copies.

    Such a loop does not say when a step begins; its first gradient does.
    """

    sums_gradients = False  # each learner goes on from a model of its own

    def _flat_model(self, loop: Loop, layouts: Sequence[Layout]) -> list[Tensor]:
        self._copy, self._sent = FlatTensors(trainable(loop.model)), False
        return self._copy.flats

    def arrived(self, parameter: nn.Parameter, *, last: bool) -> None:
        self.step_begins()

    def gradients_ready(self) -> None:
        self.step_begins()
        super().gradients_ready()

    def step(self, take: Callable[[], Any]) -> None:
        self.step_begins()  # a loop may step before its first backward
        super().step(take)
        self._sent = False

    def step_begins(self) -> None:
        if not self._sent:
            self._sent = True
            super().step_begins()

    def _send(self) -> None:
        self._copy.pack_parameters()
        super()._send()

    def _combine(self) -> None:
        super()._combine()
        self._copy.unpack_parameters()

    def record(self) -> Mapping[str, float]:
        if self._strategy.consensus_every:
            self._copy.pack_parameters()
        return super().record()

    def finish(self) -> None:
        self._copy.pack_parameters()
        super().finish()
        self._copy.unpack_parameters()
