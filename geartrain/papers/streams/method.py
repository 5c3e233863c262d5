"""Streams: learning from data that arrive faster than they can be used, by all-reduce or gossip."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Literal

import torch
import torch.distributed as dist
from torch import Tensor

from geartrain.comm.averaging import gossip_graphs
from geartrain.comm.averaging.flat_tensors import FlatModel
from geartrain.comm.averaging.gossip_group import GossipGroup
from geartrain.comm.averaging.replica_groups import float_buffers
from geartrain.comm.codecs.base import at_least_fp32
from geartrain.comm.gradients.grad_reduce import make_grad_reducer
from geartrain.common.errors import StrategyError
from geartrain.common.resource_limits import MAX_INT_OPTION
from geartrain.compare.conformance.claims import Claims, Equivalence
from geartrain.core.gradients.buckets import bucket_layouts, trainable_parameters
from geartrain.core.hooks import WorkerGroups
from geartrain.core.options.fields import AccumulationOptions, Positive
from geartrain.core.strategy import OnLostWorker, Paper, Strategy
from geartrain.core.strategy_api import (
    Batch,
    Batches,
    BucketExchange,
    Context,
    GradientSyncHooks,
    Task,
    TaskWorker,
    TrainingLoop,
    Worker,
)
from geartrain.simulator.costs import terms as cost_terms
from geartrain.simulator.costs.model import CostModel
from geartrain.simulator.costs.resolution import CostBasedChoice
from geartrain.simulator.costs.terms import DEFAULT_COMPUTE, ComputeModel, Cost, Placement, Traffic, Workload
from geartrain.simulator.descriptions import describes
from geartrain.strategies.data_parallel.ddp import DDP

_ALL_REDUCE_STRATEGY = DDP(overlap=False, bucket_size=None)


@dataclass(frozen=True, kw_only=True)
class Streams(CostBasedChoice, AccumulationOptions, Strategy):
    """Workers learn from a data stream and drop the samples that they cannot keep up with.

        h_i <- g_i(w_i);   `rounds` times   h_i <- sum_j A_ij h_j        with neighbors: D-SGD
        h_i <- mean_j g_j                                                with rounds=0: distributed mini-batches (DMB)
        w_i <- w_i - lr * h_i
        v_i <- mean of w_i over all steps so far                         the result, with average_iterates

        y_i <- w_i / b + (1 - 1/b) v_i                                   accelerated (AD-SGD): h_i of g_i(y_i),
        w_i <- w_i - b * lr * h_i                                        b = (t + 1)/2 in step t = 1, 2, ...
        v_i <- w_i / b + (1 - 1/b) v_i                                   the result

        dropped = max(0, arrival_rate * (time of a step) - batch)

    Here g_i is the gradient of worker i, and A_ij the averaging weight that it gives to worker j.

    Differs from the paper: by default, the result is the last model; there is no projection; dropped samples are
    counted but not skipped in the task's data, which is equivalent for independent samples.

    Args:
        rounds: exchanges with neighbors in a step, 0 or more; 0: the exact mean, by an all-reduce.
        graph: the neighbors: "ring", two of them, or "exponential", those 1, 2, 4, ... ranks before.
        average_iterates: return the mean of the models of all steps, as DMB and D-SGD do. Their error bounds hold for
            that mean, if the loss is convex. Evaluations during the run see the latest model.
        accelerated: use AD-SGD's three sequences of models. Meant for plain SGD, with a learning rate low enough for
            the growing step size.
        arrival_rate: samples per second, over all workers, above 0. None: the value in the cluster file, or unlimited
            if it has none.

    Costs, per worker and step, for M bytes of gradients: an all-reduce, or `rounds` times M to each neighbor, after
    backward. One more copy of the model for the mean of the iterates, or two if accelerated.

        step = max(t_c + t_exchange, batch / arrival_rate)

    Here t_c is the compute time of a step.

    Use it to choose the batch size for data that cannot be stored. A larger batch drops fewer samples because it
    communicates less often, but too large a batch learns less per sample. `geartrain predict` reports the smallest
    batch that drops nothing. Use gossip rounds on links for which an all-reduce needs too many messages.

    Example:
        >>> str(Streams(rounds=3, arrival_rate=50000.0))
        'streams:rounds=3,arrival_rate=50000.0'
    """

    needs_dense_gradients = True
    name = "streams"
    summary = "streaming data that arrives faster than it can be processed; gradients averaged by all-reduce or gossip"
    paper = Paper(
        title="Scaling-up Distributed Processing of Data Streams for Machine Learning",
        authors="Matthew Nokleby, Haroon Raja, Waheed U. Bajwa",
        year=2020,
        venue="arXiv 2005.08854",
        section="abstract and first page; the methods are from memory, AD-SGD from arXiv 1704.07888",
    )
    effect = "gossip"
    attach_unsupported_reason = "it decides which samples of the stream are used; a loop reads its own data"
    on_resize = "own"

    rounds: int = 0
    graph: Literal["ring", "exponential"] = "ring"
    average_iterates: bool = False
    accelerated: bool = False
    arrival_rate: Positive | None = None

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.average_iterates and self.accelerated:
            raise StrategyError("streams: accelerated=true returns an average of its own; leave out average_iterates")

    @property
    def on_lost_worker(self) -> OnLostWorker:  # type: ignore[override]
        return "survives" if self.rounds else "restarts"

    def choose_options(
        self,
        workload: Workload | None,
        placement: Placement,
        batch: int,
        compute_model: ComputeModel = DEFAULT_COMPUTE,
        task: Task | None = None,
    ) -> Strategy:
        if self.arrival_rate is None:
            return replace(self, arrival_rate=placement.cluster.arrival_rate)
        return self

    def bind(self, ctx: Context, task: Task) -> Worker:
        stream = FixedRateDataStream(ctx, self.arrival_rate)
        return TaskWorker(
            ctx, task, partial(StreamsHooks, self, stream), stream.take, num_microbatches=self.num_microbatches
        )

    def min_batch_without_dropped_samples(
        self, workload: Workload, placement: Placement, compute_model: ComputeModel = DEFAULT_COMPUTE
    ) -> int | None:
        """Return the smallest global batch size at which training keeps up with the data stream, or None."""
        arrival_rate = self.arrival_rate
        if arrival_rate is None:
            return placement.num_workers

        def drops_data(batch: int) -> bool:
            return self.busy_step_cost(workload, placement, batch, compute_model).step_time * arrival_rate > batch

        # Double the batch until it keeps up, and then bisect.
        high = placement.num_workers
        while drops_data(high):
            high *= 2
            if high > MAX_INT_OPTION:
                return None
        smallest = bisect_left(range(high), True, lo=high // 2 + 1, key=lambda batch: not drops_data(batch))
        return max(smallest, placement.num_workers)

    def busy_step_cost(self, workload: Workload, placement: Placement, batch: int, compute_model: ComputeModel) -> Cost:
        """Return the cost of a step, assuming that data is always available."""
        exact = CostModel.of(_ALL_REDUCE_STRATEGY).step_cost(workload, placement, batch, compute_model)
        nbytes = workload.gradient_bytes
        memory = dict(exact.memory)
        if self.accelerated:
            memory["sequences"] = 2 * nbytes  # w and v
        compute = exact.compute
        if self.average_iterates:
            memory["sequences"] = workload.num_parameters * max(workload.element_size, 4)
            # Copying the weights takes two passes over memory, and updating their mean three.
            compute += cost_terms.memory_bound_op_time(placement, 5, 2, workload, compute_model)
        if self.rounds == 0 or placement.num_workers == 1:
            return replace(exact, compute=compute, memory=memory, notes=())

        sources_by_worker = gossip_graphs.in_neighbors(self.graph, placement.num_workers)
        flows = []
        for worker, sources in enumerate(sources_by_worker):
            flows += [(source, worker, nbytes) for source in sources]
        sent = []
        for targets in gossip_graphs.out_neighbors(sources_by_worker):
            num_messages = self.rounds * len(targets)
            sent.append(Traffic(nbytes=num_messages * nbytes, messages=num_messages))

        # Scaling the own gradient takes one kernel and two passes over memory, and adding a neighbor's one and three.
        degree = max(len(sources) for sources in sources_by_worker)
        combining = cost_terms.memory_bound_op_time(placement, 2 + 3 * degree, 1 + degree, workload, compute_model)
        memory["received"] = degree * nbytes
        return Cost(
            compute=compute + self.rounds * combining,
            exposed_communication=self.rounds * cost_terms.transfer_time(placement, flows),
            sent=tuple(sent),
            memory=memory,
            notes=(gossip_graphs.describe_consensus_speed(self.graph, placement.num_workers),),
        )


@describes(Streams)
class StreamsCostModel(CostModel):
    """The cost of a step of `streams`."""

    strategy: Streams

    def step_cost(
        self, workload: Workload, placement: Placement, batch: int, compute_model: ComputeModel = DEFAULT_COMPUTE
    ) -> Cost:
        strategy = self.strategy
        cost = strategy.busy_step_cost(workload, placement, batch, compute_model)
        if strategy.arrival_rate is None:
            return cost
        idle_seconds = batch / strategy.arrival_rate - cost.step_time
        if idle_seconds >= 0:
            return replace(cost, wait=cost.wait + idle_seconds, notes=(*cost.notes, "no data is dropped"))
        fraction = 1 - batch / (strategy.arrival_rate * cost.step_time)
        min_batch = strategy.min_batch_without_dropped_samples(workload, placement, compute_model)
        if min_batch:
            advice = f"none with a batch of {min_batch:,} or more"
        else:
            advice = "no batch avoids it: workers compute too slowly"
        return replace(cost, notes=(*cost.notes, f"{fraction:.1%} of the data is dropped; {advice}"))


@describes(Streams)
class StreamsClaims(Claims):
    """The results that `streams` must reproduce."""

    def equivalences(self) -> tuple[Equivalence, ...]:
        return (
            Equivalence(Streams(), "equals", _ALL_REDUCE_STRATEGY),
            # With two workers, gossip is exact.
            Equivalence(Streams(rounds=1), "equals", _ALL_REDUCE_STRATEGY, num_workers=2),
        )


class FixedRateDataStream:
    """Models data that arrive at a fixed rate: waits for each batch, and counts samples that training misses.

    Attributes:
        dropped: Samples dropped during the previous step, over all workers.
    """

    def __init__(self, ctx: Context, arrival_rate: float | None) -> None:
        self._clock = ctx.clock
        self._rate = arrival_rate
        self.dropped = 0.0
        self._last_batch_time = 0.0
        if arrival_rate:  # without a rate, the run never reads the clock
            self._last_batch_time = ctx.clock.now()

    def take(self, batches: Batches) -> Batch:
        batch = batches.take()
        if self._rate:
            global_batch = batch.num_samples / batch.weight
            arrival_seconds = global_batch / self._rate
            elapsed = self._clock.now() - self._last_batch_time
            if elapsed < arrival_seconds:
                self._clock.sleep(arrival_seconds - elapsed)
            self.dropped = max(0.0, elapsed * self._rate - global_batch)
            self._last_batch_time = self._clock.now()
        return batch

    def state_dict(self) -> dict[str, float]:
        if not self._rate:
            return {}
        return {"elapsed": self._clock.now() - self._last_batch_time}

    def load_state_dict(self, state: dict[str, float]) -> None:
        if self._rate:
            self._last_batch_time = self._clock.now() - state.get("elapsed", 0.0)


class _GossipGradientExchange(BucketExchange):
    """Averages gradients with neighbors for several rounds, preserving the global mean."""

    def __init__(self, ctx: Context, graph: gossip_graphs.GossipGraphName, rounds: int) -> None:
        received = gossip_graphs.in_neighbors(graph, ctx.num_workers)
        self._sources = received[ctx.rank]
        self._targets = gossip_graphs.out_neighbors(received)[ctx.rank]
        self._group = GossipGroup(ctx, ctx.workers)
        self._num_workers = ctx.num_workers
        self._rounds = rounds

    def start(self, flat: Tensor) -> None:
        """Approximate an in-place all-reduce of the gradients `flat` by repeated averaging with neighbors."""
        flat.mul_(self._num_workers)  # gossip converges to the mean, but the caller expects the sum
        weight = 1 / (len(self._sources) + 1)
        buffers = [torch.empty_like(flat) for _ in self._sources]
        for _ in range(self._rounds):
            receives = list(zip(buffers, self._sources, strict=True))
            sends = [(flat, target) for target in self._targets]
            self._group.wait(self._group.start(receives, sends))
            received = [buffer for buffer, source in receives if source not in self._group.lost_neighbors]
            num_lost = len(buffers) - len(received)
            flat.mul_((1 + num_lost) * weight)
            for buffer in received:
                flat.add_(buffer, alpha=weight)


class StreamsHooks(GradientSyncHooks):
    """Averages the gradients and steps the optimizer. In AD-SGD, the model holds y between steps."""

    owns_step = True

    def __init__(self, strategy: Streams, stream: FixedRateDataStream, ctx: Context, loop: TrainingLoop) -> None:
        self._strategy = strategy
        self._stream = stream
        self._ctx = ctx
        self._loop = loop
        self._models_differ = strategy.rounds > 0 and ctx.num_workers > 1
        layouts = bucket_layouts(trainable_parameters(loop.model), None)
        super().__init__(loop, layouts, self._make_gradient_exchange(), ctx.workers, overlap=False)
        self._flat = FlatModel(loop.model, loop.optimizer)
        self._step = 0
        # The sequences w and v of AD-SGD. They are replaced and never changed in place, so they may share tensors.
        # With `average_iterates`, v is the mean of the models so far.
        self._w: list[Tensor] = []
        if strategy.accelerated:
            self._w = self._flat.values()
        self._v = self._w

    def _make_gradient_exchange(self) -> BucketExchange:
        if self._ctx.num_workers == 1:
            return BucketExchange()
        if not self._strategy.rounds:
            return make_grad_reducer(self._ctx, "native", overlap=False)
        return _GossipGradientExchange(self._ctx, self._strategy.graph, self._strategy.rounds)

    def gradient_group(self, ctx: WorkerGroups) -> dist.ProcessGroup | None:
        if self._models_differ:
            return None
        return ctx.workers

    def step(self, optimizer_step: Callable[[], Any]) -> None:
        self._step += 1
        if not self._strategy.accelerated:
            optimizer_step()
            if self._strategy.average_iterates:
                self._update_mean_of_iterates()
            return
        # The gradient was taken at y, but it is applied to w, with the step size b * lr.
        with torch.no_grad():
            beta = (self._step + 1) / 2
            for parameter in trainable_parameters(self._loop.model):
                if parameter.grad is not None:
                    parameter.grad.mul_(beta)
            self._flat.set_parameters(self._w)
        optimizer_step()
        self._w = self._flat.values()
        self._v = _lerp(self._v, self._w, 1 / beta)
        self._flat.set_parameters(_lerp(self._v, self._w, 2 / (self._step + 2)))  # y of the next step

    def _update_mean_of_iterates(self) -> None:
        # 16 bits would round away the small share of a late step.
        weights = [flat.to(at_least_fp32(flat.dtype)) for flat in self._flat.values()]
        if self._step == 1:
            self._v = weights
        else:
            self._v = _lerp(self._v, weights, 1 / self._step)

    def step_metrics(self) -> Mapping[str, float]:
        if not self._strategy.arrival_rate:
            return {}
        return {"dropped": self._stream.dropped}

    def state_dict(self) -> dict[str, Any]:
        return {"step": self._step, "w": self._w, "v": self._v, "stream": self._stream.state_dict()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._step = state["step"]
        self._w = [flat.to(self._ctx.device) for flat in state["w"]]
        self._v = [flat.to(self._ctx.device) for flat in state["v"]]
        self._stream.load_state_dict(state["stream"])

    @torch.no_grad()
    def finish(self) -> None:
        """Set the final weights after training, averaged over the workers if their models differ.

        With `accelerated` or `average_iterates`, the running average of the weights replaces the last ones.
        """
        if self._v:
            self._flat.set_parameters(self._v)
        if self._models_differ:
            flats = self._flat.values()
            GossipGroup(self._ctx, self._ctx.workers).average([*flats, *float_buffers(self._loop.model)])
            self._flat.set_parameters(flats)


def _lerp(start: Sequence[Tensor], end: Sequence[Tensor], fraction: float) -> list[Tensor]:
    """Interpolate linearly between two lists of tensors."""
    return [torch.lerp(first, second, fraction) for first, second in zip(start, end, strict=True)]
