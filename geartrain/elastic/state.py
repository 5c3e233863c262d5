"""The one way in which a node gets the job's state, or its final model: a download from the main node, in a pause.

The joining node asks for it in its heartbeat. The transfer runs in threads, so that both keep following the protocol.
Nothing changes the state meanwhile, so it needs no copy. Tensors that the receiver already has do not travel.
If the job chooses its exchange, the two nodes then measure their link; see `link_rate.py`.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import astuple
from functools import partial
from typing import Any

from torch import Tensor

from geartrain.common.devices import synchronize
from geartrain.common.job_record import JobRecord, LinkRate
from geartrain.common.torch_compat.introspection import tree_leaves
from geartrain.core.elastic import Loop, LoopSetup
from geartrain.core.membership import SharedState
from geartrain.core.model.local_shards import local_tensor
from geartrain.core.model.quantized import quantized_entries
from geartrain.core.optim.group_options import load_optimizer_options, optimizer_options
from geartrain.elastic.admission import DownloadEstimate
from geartrain.elastic.link_rate import measure_link, serve_measurement
from geartrain.elastic.presence import DownloadRequest, worker_address
from geartrain.elastic.protocol import JobLostError, random_id
from geartrain.elastic.session import Session, StateRoute
from geartrain.elastic.state_transfer import (
    PackedState,
    SendProgress,
    check_state,
    known_tensors,
    pack_state,
    receive_state,
    send_state,
    unpack_state,
)
from geartrain.network.channel import Channel
from geartrain.network.transport import JobTransport

_MAX_FAILED_DOWNLOADS = 5
_REMEMBERED_UPLOADS = 256
_MIN_MEASURED_SECONDS = 2.0  # windows and TCP connections start slowly
_FOUR_BIT_FRACTION = 4.25 / 32


class SharedTensors:
    """What one worker's loop and strategies share with the same worker of other nodes.

    Raises:
        ConfigurationError: If that holds anything but plain data. It would otherwise fail once a node asks for it.
    """

    def __init__(self, loop: Loop, setup: LoopSetup, strategies: Callable[[], Sequence[SharedState]]) -> None:
        self._loop = loop
        self._setup = setup
        self._strategies = strategies
        self._quantized = quantized_entries(setup.model)
        check_state(self._training_state())

    def tensors(self) -> dict[str, Tensor]:
        """Return those of `Loop.tensors` that can differ between nodes."""
        return {name: tensor for name, tensor in self._loop.tensors().items() if name not in self._quantized}

    def _training_state(self) -> dict[str, Any]:
        parameters = self._setup.model.named_parameters(remove_duplicate=False)
        trained = {name for name, parameter in parameters if parameter.requires_grad}  # the strategies have those
        return {
            **self._loop_state(),
            "tensors": {name: tensor for name, tensor in self.tensors().items() if name not in trained},
            "strategies": [strategy.shared_state_dict() for strategy in self._strategies()],
        }

    def _loop_state(self) -> dict[str, Any]:
        options = [optimizer_options(optimizer) for optimizer in self._setup.optimizers]
        return {"loop": self._loop.shared_state_dict(), "options": options}

    def _frozen(self) -> list[Tensor]:
        return [parameter for parameter in self._setup.model.parameters() if not parameter.requires_grad]

    def pack(self, record: JobRecord, node_state: dict[str, Any]) -> PackedState:
        """Return the state of `record`. Once the job has ended, only the loop and its model matter."""
        if record.is_finished:
            state = {**self._loop_state(), "tensors": self.tensors()}
        else:
            state = self._training_state()
        return pack_state({**state, "record": record.encode().decode(), "node": node_state}, self._frozen())

    def known(self) -> PackedState:
        """Return the tensors that need not travel to this worker."""
        leaves = tree_leaves([self.tensors(), self._training_state()])
        return known_tensors([leaf for leaf in leaves if isinstance(leaf, Tensor)], self._frozen())

    def load(self, state: dict[str, Any]) -> None:
        """Restore what the main node has packed."""
        if "strategies" in state:
            self._loop.prepare_load(state["loop"])
            for strategy, shared in zip(self._strategies(), state["strategies"], strict=True):
                strategy.load_shared_state_dict(shared)
        self._loop.load_shared_state_dict(state["loop"])
        self._loop.load_tensors(state["tensors"])
        for optimizer, options in zip(self._setup.optimizers, state["options"], strict=True):
            load_optimizer_options(optimizer, options)

    def gradient_bytes(self) -> int:
        """Return the size of this worker's gradients."""
        return sum(local_tensor(each).nbytes for each in self._setup.model.parameters() if each.requires_grad)

    def needs_link_rate(self, route: StateRoute) -> bool:
        """Return whether the two ends of `route` measure their link."""
        return self._setup.spec.chooser is not None and not route.request.is_final

    def exchanged_bytes(self) -> float:
        """Estimate what this worker receives in each step. A lossy exchange that the user has chosen counts as free."""
        setup = self._setup
        nbytes = self.gradient_bytes()
        if setup.spec.chooser is not None:
            return _FOUR_BIT_FRACTION * nbytes
        return nbytes if setup.is_exchange_exact else 0.0


class _StateTransfer:
    """One worker's part of a `StateRoute`, in a thread."""

    def __init__(self, transport: JobTransport, route: StateRoute, run: Callable[[Channel], Any]) -> None:
        addresses = []
        nodes = []
        for index, node in enumerate([route.donor, route.receiver]):
            addresses += [worker_address(node.id, rank) for rank in range(len(node.shards))]
            nodes += [index] * len(node.shards)
        self.route = route
        self._channel = transport.channel(route.request.id, addresses, nodes)
        self._executor = ThreadPoolExecutor(1, "elastic state transfer")
        self.future = self._executor.submit(run, self._channel)

    @property
    def error(self) -> str | None:
        if self.future.done() and self.future.exception() is not None:
            return str(self.future.exception()) or "unknown error"
        return None

    def stop(self) -> None:
        """Return once the thread no longer reads the model."""
        self._channel.abort("the transfer was cancelled")
        self._channel.close()
        self._executor.shutdown(cancel_futures=True)


class Uploads:
    """The main node's side. Its first worker calls `plan`, and all workers then call `serve`."""

    def __init__(self, session: Session, shared: SharedTensors) -> None:
        self._session = session
        self._shared = shared
        self._running: dict[str, tuple[_StateTransfer, SendProgress]] = {}
        self._closed = deque[str](maxlen=_REMEMBERED_UPLOADS)  # a channel's name is used only once
        self._turn_to_measure = threading.Lock()

    def plan(self) -> tuple[StateRoute, ...]:
        """Return the transfers that the joining nodes have asked for."""
        coordinator = self._session.coordinator
        record = coordinator.latest
        routes = []
        for presence in coordinator.waiting_nodes():
            request = presence.download
            if request is not None and request.is_final == record.is_finished and record.joiner(presence.node.id):
                routes.append(StateRoute(request=request, donor=record.main, receiver=presence.node))
        return tuple(routes)

    def serve(self, routes: Sequence[StateRoute], node_state: dict[str, Any]) -> None:
        """Run the transfers of `routes`, and stop all others. The state must not change until `close`."""
        routes = [route for route in routes if route.request.id not in self._closed]
        self._stop(self._running.keys() - {route.request.id for route in routes})
        new_routes = [route for route in routes if route.request.id not in self._running]
        for request_id in sorted(self._running):
            self._review(request_id)
        if new_routes:
            self._begin(new_routes, node_state)

    def _begin(self, routes: Sequence[StateRoute], node_state: dict[str, Any]) -> None:
        session = self._session
        rank = session.workers.rank
        assert session.position.record is not None, "the main node is always a member"
        state = None
        if session.shards.index(session.shards[rank]) == rank:  # the first worker with this shard
            synchronize(session.ctx.device)  # the transfers' threads do not use the loop's stream
            with session.busy():
                state = self._shared.pack(session.position.record, node_state)
        for route in routes:
            progress = SendProgress()
            turn = self._turn_to_measure if self._shared.needs_link_rate(route) else None
            transfer = _StateTransfer(session.transport, route, partial(_send, route, state, progress, turn))
            self._running[route.request.id] = (transfer, progress)

    def _review(self, request_id: str) -> None:
        """Give up a transfer that has failed. Once its rate is known, let the coordinator decide whether it pays."""
        transfer, progress = self._running[request_id]
        workers = self._session.workers.share([transfer.error, astuple(progress), self._shared.exchanged_bytes()])
        if any(error for error, _, _ in workers):
            self._stop({request_id})
            return
        senders = [(SendProgress(*values), nbytes) for _, values, nbytes in workers]
        senders = [(each, nbytes) for each, nbytes in senders if each.seconds >= _MIN_MEASURED_SECONDS]
        if senders and self._session.workers.rank == 0:
            rate = sum(each.sent_bytes / each.seconds for each, _ in senders)
            estimate = DownloadEstimate(
                node_id=transfer.route.receiver.id,
                seconds=sum(each.pending_bytes for each, _ in senders) / rate,
                exchange_seconds=sum(nbytes for _, nbytes in senders) / rate,
            )
            self._session.coordinator.review_download(estimate)

    def close(self) -> None:
        """Stop all transfers, because the pause is over."""
        self._stop(set(self._running))

    def _stop(self, request_ids: set[str]) -> None:
        for request_id in request_ids:
            transfer, _ = self._running.pop(request_id)
            transfer.stop()
            self._closed.append(request_id)


class Download:
    """The side of a joining node. Its first worker calls `plan`, and all workers then call `poll`."""

    def __init__(self, session: Session, shared: SharedTensors) -> None:
        self._session = session
        self._shared = shared
        self._transfer: _StateTransfer | None = None
        self._errors: list[str] = []

    def plan(self, record: JobRecord) -> StateRoute:
        """Ask the main node of `record` for a transfer, and return it. Raises `JobLostError` after many failures."""
        if self._transfer is not None:
            route = self._transfer.route
            if route.donor.id == record.main_id and route.request.is_final == record.is_finished:
                return route
        if len(self._errors) >= _MAX_FAILED_DOWNLOADS:
            raise JobLostError(f"it could not download the job's state: {self._errors[-1]}")
        participant = self._session.participant
        request = DownloadRequest(id=random_id(), is_final=record.is_finished)
        participant.request_download(request)
        return StateRoute(request=request, donor=record.main, receiver=participant.node)

    def poll(self, route: StateRoute) -> dict[str, Any] | None:
        """Run the transfer of `route`, and return the state once all workers have theirs."""
        session = self._session
        if self._transfer is None or route.request != self._transfer.route.request:
            self._stop()
            synchronize(session.ctx.device)
            with session.busy():
                known = self._shared.known()
            round_bytes = self._shared.gradient_bytes() if self._shared.needs_link_rate(route) else None
            self._transfer = _StateTransfer(session.transport, route, partial(_download, route, known, round_bytes))
        future = self._transfer.future
        outcomes = session.workers.share([future.done(), self._transfer.error])
        if errors := [error for _, error in outcomes if error]:
            self._errors.append(errors[0])
            self._stop()
        if errors or not all(is_done for is_done, _ in outcomes):
            return None
        self._errors.clear()
        self._stop()
        state, link = future.result()
        if link is not None:
            session.participant.node = session.participant.node.replace(link=link)
        return unpack_state(state)

    def close(self) -> None:
        """Stop the transfer, because this node trains, stands by or leaves."""
        self._stop()
        if self._session.protocol is not None:
            self._session.participant.request_download(None)

    def _stop(self) -> None:
        if self._transfer is not None:
            self._transfer.stop()
        self._transfer = None


def _holders(route: StateRoute, rank: int) -> tuple[int, list[int]]:
    """Return the donor's first rank that has the same shard as `rank`, and all such ranks of the receiver."""
    shards = route.donor.shards + route.receiver.shards
    ranks = [other for other, shard in enumerate(shards) if shard == shards[rank]]
    return ranks[0], [other for other in ranks if other >= len(route.donor.shards)]


def _send(
    route: StateRoute, state: PackedState | None, progress: SendProgress, turn: threading.Lock | None, channel: Channel
) -> None:
    if state is not None:
        _, receivers = _holders(route, channel.rank)
        send_state(channel, receivers[0], state, progress)
    if turn is not None and channel.rank == 0:
        serve_measurement(channel, len(route.donor.shards), turn)


def _download(
    route: StateRoute, known: PackedState, round_bytes: int | None, channel: Channel
) -> tuple[PackedState, LinkRate | None]:
    state = _receive(route, known, channel)
    if round_bytes is None or channel.rank != len(route.donor.shards):  # The first workers of both nodes measure.
        return state, None
    return state, measure_link(channel, 0, round_bytes)


def _receive(route: StateRoute, known: PackedState, channel: Channel) -> PackedState:
    # A shard crosses the network once, and its first receiver passes it on within the node.
    sender, (first, *others) = _holders(route, channel.rank)
    if channel.rank != first:
        return receive_state(channel, first, known)
    state = receive_state(channel, sender, known)
    for other in others:
        send_state(channel, other, state, SendProgress())
    return state
