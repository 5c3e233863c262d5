"""Non-blocking exchange of models with neighbors, which use them some steps later.

    before forward     start sending this step's model to the neighbors, and receiving theirs
    before the update  get each neighbor's model from `age` steps ago, which should have arrived
    after the update   send this step's update, for receivers that predict the current model

A neighbor's delay (`age`) is fixed or adaptive. An adaptive delay grows by the number of steps that the worker had to
wait, and periodically shrinks by one. Every message is received in order, at a step that follows from step counts
alone. The state can therefore be saved with messages in flight, and fixed delays give the same run on every engine.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor

from geartrain.comm.averaging.gossip_group import GossipGroup, NeighborTransfer
from geartrain.core.context import Context

MAX_DELAY = 16
"""Largest adaptive staleness of a neighbor's model, in steps (our choice). Beyond it, the worker waits."""

# Both are our choices.
_TOLERATED_WAIT_FRACTION_OF_STEP = 0.1
_SHORTER_DELAY_RETRY_STEPS = 50

FlatTensorList = list[Tensor]


@dataclass(eq=False)
class _PeerWeightsAndUpdate:
    """A neighboring worker's weights at the start of one training step, and its update in that step.

    Attributes:
        was_used: Whether this worker has averaged with it. It is used again while the delay grows.
    """

    model: FlatTensorList
    update: FlatTensorList = field(default_factory=list)
    was_used: bool = False
    transfers: list[NeighborTransfer] = field(default_factory=list)

    def wait(self, group: GossipGroup) -> None:
        group.wait(self.transfers)
        self.transfers.clear()


@dataclass(frozen=True, eq=False)
class NeighborModel:
    """A possibly stale model received from a neighbor.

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
        steps: The peer's steps, oldest first, from the one in use to the current one.
    """

    def __init__(self, group: GossipGroup, peer: int, age: int, *, sends: bool, receives: bool, send_updates: bool):
        self._group = group
        self._peer = peer
        self.age = age
        self._sends = sends
        self.receives = receives
        self._exchanges_updates = send_updates
        self.steps: deque[_PeerWeightsAndUpdate] = deque()

    def start_model_exchange(self, model: FlatTensorList) -> None:
        step = _PeerWeightsAndUpdate([])
        step.model = self._start_send_recv(model, step)
        self.steps.append(step)

    def start_update_exchange(self, update: FlatTensorList) -> None:
        if self._exchanges_updates:
            step = self.steps[-1]
            step.update = self._start_send_recv(update, step)

    def _start_send_recv(self, local: FlatTensorList, step: _PeerWeightsAndUpdate) -> FlatTensorList:
        """Start the transfers, and return the tensors that hold the peer's values after `step.wait()`."""
        buffers = []
        sends = []
        if self.receives:
            buffers = [torch.empty_like(flat) for flat in local]
        if self._sends:
            sends = [(flat, self._peer) for flat in local]
        receives = [(buffer, self._peer) for buffer in buffers]
        step.transfers += self._group.start(receives, sends)
        return buffers

    def receive_stale_peer_state(self) -> _PeerWeightsAndUpdate | None:
        """Wait for the model and update that the peer sent `age` steps ago. Return None if there is none."""
        while len(self.steps) > self.age + 1:
            self.steps.popleft().wait(self._group)  # a skipped model must still arrive before its buffers are freed
        oldest = self.steps[0]
        if len(self.steps) <= self.age and not oldest.was_used:
            return None
        oldest.wait(self._group)
        if self._peer in self._group.lost_neighbors:
            return None
        oldest.was_used = True
        return oldest


class StaleModelExchange:
    """Exchanges models with neighbors and delivers them after a delay.

    All workers must construct it at the same point and exchange equally often.

    Args:
        ctx: This rank's context.
        sources, targets: Ranks to receive models from and send models to.
        ages: Delay in steps for each rank, or None for adaptive delays.
        send_updates: Whether to also send updates to peers whose delay can be nonzero.
    """

    def __init__(
        self,
        ctx: Context,
        sources: Sequence[int],
        targets: Sequence[int],
        ages: Sequence[int] | None,
        *,
        send_updates: bool,
    ) -> None:
        self._ctx = ctx
        self._adaptive = ages is None
        # Messages stay in flight over several steps, so they get a group of their own.
        self.group = GossipGroup(ctx, ctx.group(range(ctx.num_workers)) or ctx.workers)
        self._channels: list[_PeerChannel] = []
        for peer in dict.fromkeys([*sources, *targets]):
            age = 0 if ages is None else ages[peer]
            may_be_stale = self._adaptive or age > 0
            channel = _PeerChannel(
                self.group,
                peer,
                age,
                sends=peer in targets,
                receives=peer in sources,
                send_updates=send_updates and may_be_stale,
            )
            self._channels.append(channel)
        self._local_history: deque[FlatTensorList] = deque()  # this worker's models, oldest first
        self._num_steps = 0
        self._last_receive_time = self._now()

    def _now(self) -> float:
        """Return the current time, used to adapt the staleness of neighbors' models to the network.

        With a fixed staleness this returns 0, so that the run does not depend on the clock.
        """
        return self._ctx.clock.now() if self._adaptive else 0.0

    def start_model_exchange(self, model: FlatTensorList) -> None:
        """Start exchanging this step's model. Its tensors must not be modified afterwards."""
        self._local_history.append(model)
        for channel in self._channels:
            channel.start_model_exchange(model)

    def receive_neighbor_models(self) -> list[NeighborModel]:
        """Return the neighbors' models in the order of `sources`, skipping those with no model yet."""
        neighbors = []
        compute_time = self._now() - self._last_receive_time
        for channel in self._channels:
            wait_start = self._now()
            step = channel.receive_stale_peer_state()
            if step is not None and channel.receives:
                age = len(channel.steps) - 1
                drift = []
                if step.update:
                    drift = self._summed_local_weight_drift(age)
                neighbors.append(NeighborModel(age, step.model, step.update, drift))
            if self._adaptive:
                self._adapt_staleness_to_wait_time(channel, self._now() - wait_start, compute_time)

        # The drift needs this worker's models back to the oldest model of any neighbor.
        history_length = max(len(channel.steps) for channel in self._channels)
        while len(self._local_history) > history_length:
            self._local_history.popleft()
        self._num_steps += 1
        self._last_receive_time = self._now()
        return neighbors

    def _summed_local_weight_drift(self, age: int) -> FlatTensorList:
        """Return the sum of x(s) - x(t - age) over the steps s between t - age and the current step t."""
        history = list(self._local_history)
        start = history[-1 - age]
        drift = [torch.zeros_like(flat) for flat in start]
        for model in history[-age:-1]:
            for total, flat, start_flat in zip(drift, model, start, strict=True):
                total.add_(flat).sub_(start_flat)
        return drift

    def _adapt_staleness_to_wait_time(self, channel: _PeerChannel, waited: float, compute_time: float) -> None:
        """Use older models from a peer if this worker had to wait for one, and periodically try fresher ones."""
        if waited > _TOLERATED_WAIT_FRACTION_OF_STEP * compute_time:
            steps_waited = min(waited / max(compute_time, 1e-9), MAX_DELAY)
            channel.age = min(channel.age + math.ceil(steps_waited), MAX_DELAY)
        elif (self._num_steps + 1) % _SHORTER_DELAY_RETRY_STEPS == 0:
            channel.age = max(channel.age - 1, 0)

    def start_update_exchange(self, update: FlatTensorList) -> None:
        """Start sending this step's update of the weights to the neighboring workers, and receiving theirs."""
        for channel in self._channels:
            channel.start_update_exchange(update)

    def drop_earlier_models(self) -> None:
        """Forget the models of each neighbor."""
        for channel in self._channels:
            while channel.steps:
                channel.steps.popleft().wait(self.group)

    def wait_for_transfers(self) -> None:
        """Wait for all messages in flight."""
        for channel in self._channels:
            for step in channel.steps:
                step.wait(self.group)

    def state_dict(self) -> dict[str, Any]:
        """Wait for pending model transfers, and return a checkpoint state that includes the received models."""
        self.wait_for_transfers()
        # Leave in sync, because a resumed run could not reproduce the time that some ranks wait for others.
        self.group.barrier()
        if self.group.survivors.size() < self._ctx.num_workers:
            return {"workers": None}  # a resumed run has other neighbors
        channels = []
        for channel in self._channels:
            steps = [{"model": step.model, "update": step.update, "was_used": step.was_used} for step in channel.steps]
            channels.append({"age": channel.age, "steps": steps})
        return {
            "workers": self._ctx.num_workers,
            "num_steps": self._num_steps,
            "local_history": list(self._local_history),
            "channels": channels,
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the neighbors' stale models from a checkpoint, unless the number of workers has changed."""
        self._last_receive_time = self._now()
        if state["workers"] != self._ctx.num_workers:
            return
        device = self._ctx.device
        self._num_steps = state["num_steps"]
        self._local_history = deque(_to_device(device, flats) for flats in state["local_history"])
        for channel, saved in zip(self._channels, state["channels"], strict=True):
            channel.age = saved["age"]
            channel.steps.clear()
            for step in saved["steps"]:
                model = _to_device(device, step["model"])
                update = _to_device(device, step["update"])
                channel.steps.append(_PeerWeightsAndUpdate(model, update, step["was_used"]))


def _to_device(device: torch.device, flats: Sequence[Tensor]) -> FlatTensorList:
    return [flat.to(device) for flat in flats]
