"""Streams: learning from data that arrive faster than they can be used; gradients averaged exactly or by neighbours."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Literal

import torch
from torch import Tensor

from geartrain.common.resource_limits import MOST
from geartrain.distributed import cost_terms
from geartrain.distributed.averaging import mixing
from geartrain.distributed.averaging.flat_model import FlatModel
from geartrain.distributed.averaging.replica_groups import average_all
from geartrain.distributed.collectives.messages import post_recv, post_send, wait_all
from geartrain.distributed.cost_terms import ROOFLINE, ComputeModel, Cost, Placement, Traffic, Workload
from geartrain.distributed.exchange.grad_reduce import gradient_sum
from geartrain.strategies import papers
from geartrain.strategies.data_parallel.synchronous import Synchronous
from geartrain.training.authoring import (
    Batch,
    Batches,
    BucketExchange,
    Context,
    Equivalence,
    GradientAttachment,
    Loop,
    Positive,
    Strategy,
    Task,
    TaskWorker,
    Worker,
)
from geartrain.training.core.buckets import bucket_layouts, trainable

_EXACT = Synchronous(overlap=False, bucket_size=None)


@dataclass(frozen=True, kw_only=True)
class Streams(Strategy):
    """Workers learn from a stream, of which they drop what arrives beyond a batch while a step takes its time.

        h_i <- g_i(w_i);   `rounds` times   h_i <- sum_j A_ij h_j        with neighbours: D-SGD
        h_i <- mean_j g_j                                                with rounds=0: distributed mini-batches (DMB)
        w_i <- w_i - lr * h_i

        y_i <- w_i / b + (1 - 1/b) v_i                                   accelerated (AD-SGD): h_i of g_i(y_i),
        w_i <- w_i - b * lr * h_i                                        b = (t + 1)/2 in step t = 1, 2, ...
        v_i <- w_i / b + (1 - 1/b) v_i                                   the answer

        dropped = max(0, arrivals * (time of a step) - batch)

    Differs from the paper: the answer is the last model and not an average of all, nothing is projected, and what is
    dropped is counted, but the next samples of the task are used, which is the same where they are drawn independently.

    Args:
        rounds: exchanges with neighbours in a step, 0 or more; 0: the exact mean, by an all-reduce.
        graph: the neighbours: "ring", two of them, or "exponential", those 1, 2, 4, ... places before.
        accelerated: three sequences of models. For plain SGD, with a rate that allows for steps that grow.
        arrivals: samples that arrive in a second, for all workers together, above 0. None: what the cluster file says;
            where it says nothing there are always enough.

    Costs, per worker and step, for M bytes of gradients: an all-reduce, or `rounds` times M to each neighbour, after
    backward. Accelerated: two more copies of the model.

        step = max(t_c + t_exchange, batch / arrivals)

    Use it to find the batch for data that cannot be kept: a larger one loses less of them, as the exchange is made more
    seldom, and learns less from each sample once it is too large. `geartrain predict` tells the smallest batch that
    loses nothing. Neighbours' averages are for wires on which an all-reduce has too many messages.

    Example:
        >>> str(Streams(rounds=3, arrival_rate=50000.0))
        'streams:rounds=3,arrival_rate=50000.0'
    """

    name = "streams"
    paper = papers.STREAMS
    effect = "gossip"
    no_loop = "it decides which samples of the stream are used; a loop reads its own data"
    on_resize = "own"

    rounds: int = 0
    graph: Literal["ring", "exponential"] = "ring"
    accelerated: bool = False
    arrival_rate: Positive | None = None

    def planned(
        self, workload: Workload | None, place: Placement, batch: int, model: ComputeModel = ROOFLINE
    ) -> Strategy:
        return replace(self, arrival_rate=place.cluster.arrival_rate) if self.arrival_rate is None else self

    def bind(self, ctx: Context, task: Task) -> Worker:
        stream = _Stream(ctx, self.arrival_rate)
        return TaskWorker(ctx, task, partial(_Streams, self, stream), stream.take)

    def equivalences(self) -> tuple[Equivalence, ...]:
        return (
            Equivalence(Streams(), "equals", _EXACT),
            Equivalence(Streams(rounds=1), "equals", _EXACT, num_workers=2),  # two neighbours are everybody
        )

    # --- cost -------------------------------------------------------------------------------------------------------

    def cost(self, workload: Workload, place: Placement, batch: int, model: ComputeModel = ROOFLINE) -> Cost:
        cost = self._step_cost(workload, place, batch, model)
        if self.arrival_rate is None:
            return cost
        missing = batch / self.arrival_rate - cost.step_time
        if missing >= 0:
            return replace(cost, wait=cost.wait + missing, notes=(*cost.notes, "no data is dropped"))
        share = 1 - batch / (self.arrival_rate * cost.step_time)
        least = self.least_batch(workload, place, model)
        way = f"none with a batch of {least:,} or more" if least else "no batch avoids it: workers compute too slowly"
        return replace(cost, notes=(*cost.notes, f"{share:.1%} of the data is dropped; {way}"))

    def least_batch(self, workload: Workload, place: Placement, model: ComputeModel = ROOFLINE) -> int | None:
        """The smallest global batch of which a step takes no longer than it takes to arrive; None: there is none."""
        if self.arrival_rate is None:
            return place.num_workers

        def loses(batch: int) -> bool:
            return self._step_cost(workload, place, batch, model).step_time * rate > batch

        rate, enough = self.arrival_rate, place.num_workers
        while loses(enough):
            enough *= 2
            if enough > MOST:
                return None
        short = enough // 2
        while enough - short > 1:
            middle = (short + enough) // 2
            short, enough = (middle, enough) if loses(middle) else (short, middle)
        return max(enough, place.num_workers)

    def _step_cost(self, workload: Workload, place: Placement, batch: int, model: ComputeModel) -> Cost:
        """Where there are always enough data."""
        exact = _EXACT.cost(workload, place, batch, model)
        copies = 2 * workload.gradient_bytes if self.accelerated else 0
        memory = {**exact.memory, **({"sequences": copies} if copies else {})}
        if not self.rounds or place.num_workers == 1:
            return replace(exact, memory=memory, notes=())
        received, nbytes = mixing.sources(self.graph, place.num_workers), workload.gradient_bytes
        degree = max(map(len, received))
        flows = [(source, worker, nbytes) for worker, those in enumerate(received) for source in those]
        combining = cost_terms.passes_time(place, 2 + 3 * degree, 1 + degree, workload, model)
        sent = [
            Traffic(nbytes=self.rounds * len(those) * nbytes, messages=self.rounds * len(those))
            for those in mixing.targets(received)
        ]
        return Cost(
            compute=exact.compute + self.rounds * combining,
            exposed_communication=self.rounds * cost_terms.transfer_time(place, flows),
            sent=tuple(sent),
            memory={**memory, "received": degree * nbytes},
            notes=(mixing.told(self.graph, place.num_workers),),
        )


class _Stream:
    """Lets a step have its samples when they have arrived, and counts those that came beyond.

    Attributes:
        dropped: samples of all workers, in the time of the step before.
    """

    def __init__(self, ctx: Context, rate: float | None) -> None:
        self._clock, self._rate, self.dropped = ctx.clock, rate, 0.0
        self._since = ctx.clock.now() if rate else 0.0

    def take(self, batches: Batches) -> Batch:
        batch = batches.take()
        if self._rate:
            needed = batch.num_samples / batch.weight  # of all workers
            elapsed = self._clock.now() - self._since
            if elapsed < needed / self._rate:
                self._clock.sleep(needed / self._rate - elapsed)
            self.dropped = max(0.0, elapsed * self._rate - needed)
            self._since = self._clock.now()
        return batch

    def state_dict(self) -> dict[str, float]:
        return {"elapsed": self._clock.now() - self._since} if self._rate else {}

    def load_state_dict(self, state: dict[str, float]) -> None:
        if self._rate:
            self._since = self._clock.now() - state.get("elapsed", 0.0)


class _Consensus(BucketExchange):
    """Rounds of averaging with neighbours, which keep the mean of all."""

    def __init__(self, ctx: Context, graph: mixing.Graph, rounds: int) -> None:
        received = mixing.sources(graph, ctx.num_workers)
        self._sources, self._targets = received[ctx.rank], mixing.targets(received)[ctx.rank]
        self._group, self._num_workers, self._rounds = ctx.workers, ctx.num_workers, rounds

    def start(self, flat: Tensor) -> None:
        """Of this worker's part of a sum comes that sum."""
        flat.mul_(self._num_workers)
        weight, room = 1 / (len(self._sources) + 1), [torch.empty_like(flat) for _ in self._sources]
        for _ in range(self._rounds):
            works = [w for source, part in zip(self._sources, room, strict=True) for w in self._recv(part, source)]
            works += [w for target in self._targets for w in post_send(flat, target, self._group)]
            wait_all(works)
            flat.mul_(weight)
            for part in room:
                flat.add_(part, alpha=weight)

    def _recv(self, part: Tensor, source: int) -> list[Any]:
        return list(post_recv(part, source, self._group))


class _Streams(GradientAttachment):
    owns_step = True

    def __init__(self, strategy: Streams, stream: _Stream, ctx: Context, loop: Loop) -> None:
        self._strategy, self._stream, self._ctx, self._loop = strategy, stream, ctx, loop
        self._apart = strategy.rounds > 0 and ctx.num_workers > 1
        layouts = bucket_layouts(trainable(loop.model), None)
        super().__init__(loop, layouts, self._exchange(), ctx.workers, overlap=False)
        self._flat = FlatModel(loop.model, loop.optimizer)
        self._step = 0
        self._w = self._v = self._flat.values() if strategy.accelerated else []

    def _exchange(self) -> BucketExchange:
        if self._ctx.num_workers == 1:
            return BucketExchange()
        if not self._strategy.rounds:
            return gradient_sum(self._ctx, "native", overlap=False)
        return _Consensus(self._ctx, self._strategy.graph, self._strategy.rounds)

    def step(self, take: Callable[[], Any]) -> None:
        self._step += 1
        if not self._strategy.accelerated:
            take()
            return
        with torch.no_grad():
            beta = (self._step + 1) / 2
            for parameter in trainable(self._loop.model):
                if parameter.grad is not None:
                    parameter.grad.mul_(beta)
            self._flat.put(self._w)
        take()
        self._w = self._flat.values()
        self._v = _between(self._v, self._w, 1 / beta)
        self._flat.put(_between(self._v, self._w, 2 / (self._step + 2)))  # y of the next step

    def record(self) -> Mapping[str, float]:
        return {"dropped": self._stream.dropped} if self._strategy.arrival_rate else {}

    def state_dict(self) -> dict[str, Any]:
        return {"step": self._step, "w": self._w, "v": self._v, "stream": self._stream.state_dict()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._step = state["step"]
        self._w, self._v = ([flat.to(self._ctx.device) for flat in state[name]] for name in ("w", "v"))
        self._stream.load_state_dict(state["stream"])

    @torch.no_grad()
    def finish(self) -> None:
        """The answer: the last model, or v; where workers' models differ, the mean of all."""
        if self._strategy.accelerated:
            self._flat.put(self._v)
        if self._apart:
            flats = self._flat.values()
            average_all(flats, self._loop.model, self._ctx.workers)
            self._flat.put(flats)


def _between(start: Sequence[Tensor], end: Sequence[Tensor], share: float) -> list[Tensor]:
    """So much of the way from one to the other."""
    return [torch.lerp(one, other, share) for one, other in zip(start, end, strict=True)]
