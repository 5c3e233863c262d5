"""Non-blocking exchange of models with neighbours, which use them some steps later.

    begin    start sending this step's model to the neighbours, and receiving theirs
    take     get each neighbour's model from `age` steps ago, which should have arrived
    end      send this step's update, for receivers that predict the current model

A neighbour's delay (`age`) is fixed or adaptive. An adaptive delay grows by the number of steps that the worker had to
wait, and periodically shrinks by one. Every message is received in order, at a step that follows from step counts
alone. The state can therefore be saved with messages in flight, and fixed delays give the same run on every engine.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import islice
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from geartrain.distributed.collectives.p2p import post_batched_send_recv, wait_all
from geartrain.training.core.context import Context

MAX_DELAY = 16
"""Largest adaptive staleness of a neighbour's model, in steps (our choice). Beyond it, the worker waits."""

# fraction of a step; steps until a shorter delay is tried (both chosen)
_TOLERATED_WAIT_FRACTION_OF_STEP = 0.1
_SHORTER_DELAY_RETRY_STEPS = 50

FlatTensorList = list[Tensor]


@dataclass(eq=False)
class _PeerWeightsAndUpdate:
    """A neighboring worker's weights at the start of one training step, and its update in that step."""

    model: FlatTensorList
    change: FlatTensorList = field(default_factory=list)
    taken: bool = False
    works: list[dist.Work] = field(default_factory=list)

    def wait(self) -> None:
        wait_all(self.works)
        self.works.clear()


@dataclass(frozen=True, eq=False)
class NeighbourModel:
    """A possibly stale model received from a neighbour.

    Attributes:
        age: Steps since it was sent; 0 for the current step.
        model: The parameters as flat tensors.
        parameter_update: The update of the step in which it was sent; empty if updates are not sent.
        local_model_drift: Sum, over the steps since then, of the local model's displacement from its value then.
    """

    age: int
    model: FlatTensorList
    parameter_update: FlatTensorList
    local_model_drift: FlatTensorList


class _PeerChannel:
    """Queues the weights and weight updates that are sent to and received from one neighboring worker.

    Attributes:
        age: Delay in steps with which the peer's models are used.
    """

    def __init__(
        self, group: dist.ProcessGroup, peer: int, age: int, *, sends: bool, receives: bool, send_changes: bool
    ):
        self._group = group
        self._peer = peer
        self.age = age
        self._sends = sends
        self.receives = receives
        self._changes = send_changes
        self.steps: deque[_PeerWeightsAndUpdate] = deque()

    def start_model_exchange(self, model: FlatTensorList) -> None:
        step = _PeerWeightsAndUpdate([])
        step.model = self._start_send_recv(model, step)
        self.steps.append(step)

    def start_weight_delta_exchange(self, change: FlatTensorList) -> None:
        if self._changes:
            self.steps[-1].change = self._start_send_recv(change, self.steps[-1])

    def _start_send_recv(self, local: FlatTensorList, step: _PeerWeightsAndUpdate) -> FlatTensorList:
        received = [torch.empty_like(flat) for flat in local] if self.receives else []
        sent = local if self._sends else []
        step.works += post_batched_send_recv(
            [(t, self._peer) for t in received], [(t, self._peer) for t in sent], self._group
        )
        return received

    def receive_stale_peer_state(self) -> _PeerWeightsAndUpdate | None:
        """Wait for the model and update that the peer sent `age` steps ago. Return None if it had sent none yet."""
        while len(self.steps) > self.age + 1:
            self.steps.popleft().wait()
        oldest = self.steps[0]
        if len(self.steps) <= self.age and not oldest.taken:
            return None
        oldest.wait()
        oldest.taken = True
        return oldest


class StaleModelExchange:
    """Exchanges models with neighbours and delivers them after a delay.

    All workers must construct it at the same point and take the same number of steps.

    Args:
        ctx: This rank's context.
        sources, targets: Ranks to receive models from and send models to.
        ages: Delay in steps for each rank, or None for adaptive delays.
        send_changes: Whether to also send updates to peers whose delay can be nonzero.
    """

    def __init__(
        self,
        ctx: Context,
        sources: Sequence[int],
        targets: Sequence[int],
        ages: Sequence[int] | None,
        *,
        send_changes: bool,
    ) -> None:
        self._ctx = ctx
        self._adaptive = ages is None
        self.group = ctx.group(range(ctx.num_workers)) or ctx.workers
        self._links = [
            _PeerChannel(
                self.group,
                peer,
                ages[peer] if ages else 0,
                sends=peer in targets,
                receives=peer in sources,
                send_changes=send_changes and (ages is None or ages[peer] > 0),
            )
            for peer in dict.fromkeys([*sources, *targets])
        ]
        self._local_history: deque[FlatTensorList] = deque()
        self._count, self._last_take_time = 0, self._now()

    def _now(self) -> float:
        """Return the current time, used to adapt the staleness of neighbours' models to the network.

        With a fixed staleness this returns 0, so that the run does not depend on the clock.
        """
        return self._ctx.clock.now() if self._adaptive else 0.0

    def start_model_exchange(self, model: FlatTensorList) -> None:
        """Start exchanging this step's model. Its tensors must not be modified afterwards."""
        self._local_history.append(model)
        for link in self._links:
            link.start_model_exchange(model)

    def receive_neighbor_models(self) -> list[NeighbourModel]:
        """Return the neighbours' models in the order of `sources`, skipping those with no model yet."""
        neighbours = []
        compute_time = self._now() - self._last_take_time
        for link in self._links:
            wait_start = self._now()
            step = link.receive_stale_peer_state()
            if step is not None and link.receives:
                age = len(link.steps) - 1
                neighbours.append(
                    NeighbourModel(
                        age, step.model, step.change, self._summed_local_weight_drift(age) if step.change else []
                    )
                )
            if self._adaptive:
                self._adapt_staleness_to_wait_time(link, self._now() - wait_start, compute_time)
        while len(self._local_history) > max(len(link.steps) for link in self._links):
            self._local_history.popleft()
        self._count += 1
        self._last_take_time = self._now()
        return neighbours

    def _summed_local_weight_drift(self, age: int) -> FlatTensorList:
        start, *later = islice(self._local_history, len(self._local_history) - 1 - age, len(self._local_history) - 1)
        drift = [torch.zeros_like(flat) for flat in start]
        for flats in later:
            for total, flat, begin in zip(drift, flats, start, strict=True):
                total.add_(flat).sub_(begin)
        return drift

    def _adapt_staleness_to_wait_time(self, link: _PeerChannel, waited: float, compute_time: float) -> None:
        """Use older models from a peer if this worker had to wait for one, and periodically try fresher ones."""
        if waited > _TOLERATED_WAIT_FRACTION_OF_STEP * compute_time:
            link.age = min(link.age + math.ceil(min(waited / max(compute_time, 1e-9), MAX_DELAY)), MAX_DELAY)
        elif self._count % _SHORTER_DELAY_RETRY_STEPS == _SHORTER_DELAY_RETRY_STEPS - 1:
            link.age = max(link.age - 1, 0)

    def start_weight_delta_exchange(self, change: FlatTensorList) -> None:
        """Start sending this step's weight change to the neighboring workers, and receiving theirs."""
        for link in self._links:
            link.start_weight_delta_exchange(change)

    def wait_for_transfers(self) -> None:
        """Wait for all messages in flight."""
        for link in self._links:
            for step in link.steps:
                step.wait()

    def state_dict(self) -> dict[str, Any]:
        """Wait for pending model transfers, and return a checkpoint state that includes the received models."""
        self.wait_for_transfers()
        # Leave in sync, because a resumed run could not reproduce the time that some ranks wait for others.
        dist.barrier(group=self.group)
        links = [
            {"age": link.age, "steps": [(step.model, step.change, step.taken) for step in link.steps]}
            for link in self._links
        ]
        return {
            "workers": self._ctx.num_workers,
            "count": self._count,
            "own": list(self._local_history),
            "links": links,
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the neighbors' stale models from a checkpoint, unless the number of workers has changed."""
        self._last_take_time = self._now()
        if state["workers"] != self._ctx.num_workers:
            return
        device = self._ctx.device
        self._count = state["count"]
        self._local_history = deque(_to_device(device, flats) for flats in state["own"])
        for link, saved in zip(self._links, state["links"], strict=True):
            link.age = saved["age"]
            link.steps = deque(
                _PeerWeightsAndUpdate(_to_device(device, model), _to_device(device, change), taken)
                for model, change, taken in saved["steps"]
            )


def _to_device(device: torch.device, flats: Sequence[Tensor]) -> FlatTensorList:
    return [flat.to(device) for flat in flats]
