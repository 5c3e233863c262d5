"""Sends the job's state from a member to a joining node.

The joining node asks for it in its heartbeat. The transfer runs in threads, so that both keep following the protocol.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

from torch import Tensor

from geartrain.common.job_record import Identifier, JobRecord, Member, Message
from geartrain.runtime.elastic.channel import Channel
from geartrain.runtime.elastic.presence import DownloadRequest, Peers, worker_address
from geartrain.runtime.elastic.protocol import JobLostError, random_id
from geartrain.runtime.elastic.state_transfer import receive_state, send_state
from geartrain.runtime.elastic.transport import Transport
from geartrain.runtime.elastic.workers import NodeWorkers

_MAX_FAILED_DOWNLOADS = 5
_REMEMBERED_UPLOADS = 32


class StateRoute(Message):
    """One transfer of the state. Its channel has the workers of the donor, and then those of the receiver."""

    id: Identifier
    donor: Member
    receiver: Member


class _RunningTransfer:
    """One worker's part of a `StateRoute`, in a thread."""

    def __init__(self, transport: Transport, route: StateRoute, run: Callable[[Channel], Any]) -> None:
        addresses = []
        nodes = []
        for index, node in enumerate([route.donor, route.receiver]):
            addresses += [worker_address(node.id, rank) for rank in range(len(node.shards))]
            nodes += [index] * len(node.shards)
        self.route = route
        self._channel = transport.channel(route.id, addresses, nodes)
        self._executor = ThreadPoolExecutor(1, "elastic state transfer")
        self.future = self._executor.submit(run, self._channel)

    @property
    def error(self) -> str | None:
        if self.future.done() and self.future.exception() is not None:
            return str(self.future.exception()) or "unknown error"
        return None

    def stop(self) -> None:
        """Return once the thread no longer reads the model."""
        if not self.future.done():
            self._channel.abort("the transfer was cancelled")
        self._channel.close()
        self._executor.shutdown()


class CatchUp:
    """A node's transfers. Its first worker calls the `plan_` methods, and all workers then call the others."""

    def __init__(self, transport: Transport, peers: Peers, workers: NodeWorkers) -> None:
        self._transport = transport
        self._peers = peers
        self._workers = workers
        self._uploads: dict[str, _RunningTransfer] = {}
        self._download: _RunningTransfer | None = None
        self._download_errors: list[str] = []

    def plan_uploads(self, record: JobRecord) -> tuple[StateRoute, ...]:
        """Offer the state, and return the transfers that joining nodes have asked this one for."""
        self._peers.announce(is_paused=True)
        own = self._peers.own
        routes = []
        for peer in self._peers.alive().values():
            request = peer.download
            if request is None or request.donor != own.node.id or request.id in own.closed_uploads:
                continue
            if record.joiner(peer.node.id) is not None:
                routes.append(StateRoute(id=request.id, donor=own.node, receiver=peer.node))
        return tuple(routes)

    def plan_download(self, record: JobRecord) -> StateRoute | None:
        """Ask a paused member for the state, if there is one. Raises `JobLostError` after repeated failures."""
        own = self._peers.own
        alive = self._peers.alive()
        donors = [member for member in record.members if member.id in alive and alive[member.id].is_paused]
        if self._download is not None:
            route = self._download.route
            if route.donor.id in alive and route.id in alive[route.donor.id].closed_uploads:
                self._download_errors.append(f"{route.donor.name} has stopped sending it")
            elif record.member(route.donor.id) is not None and not self._peers.failed((route.donor,)):
                return route
        if len(self._download_errors) >= _MAX_FAILED_DOWNLOADS:
            raise JobLostError(f"it could not download the job's state: {self._download_errors[-1]}")
        if not donors:
            return None
        position = [node.id for node in record.joining].index(own.node.id)
        donor = donors[(position + len(self._download_errors)) % len(donors)]
        route = StateRoute(id=random_id(), donor=donor, receiver=own.node)
        self._peers.announce(download=DownloadRequest(id=route.id, donor=donor.id))
        return route

    def upload(self, routes: Sequence[StateRoute], get_state: Callable[[], dict[str, Any]]) -> None:
        """Run the uploads of `routes`, and stop all others. The state must not change until `stop`."""
        for route in routes:
            if route.id not in self._uploads:
                send = partial(_send, route, get_state())
                self._uploads[route.id] = _RunningTransfer(self._transport, route, send)
        wanted = {route.id for route in routes}
        for failed in self._workers.share([key for key, upload in self._uploads.items() if upload.error]):
            wanted.difference_update(failed)
        self._stop_uploads(self._uploads.keys() - wanted)

    def download(self, route: StateRoute | None, get_known: Callable[[], Iterable[Tensor]]) -> dict[str, Any] | None:
        """Run the download of `route`, and return the state once all workers have theirs.

        Args:
            get_known: Returns tensors that need not be sent if they are part of the state.
        """
        if self._download is not None and (route is None or route.id != self._download.route.id):
            self._stop_download()
        if route is None:
            return None
        if self._download is None:
            self._download = _RunningTransfer(self._transport, route, partial(_receive, route, list(get_known())))
        download = self._download
        outcomes = self._workers.share([download.future.done(), download.error])
        errors = [error for _, error in outcomes if error]
        if errors:
            self._download_errors.append(errors[0])
            self._stop_download()
        if errors or not all(is_done for is_done, _ in outcomes):
            return None
        self._download_errors.clear()
        self._stop_download()
        state: dict[str, Any] = download.future.result()
        return state

    def stop(self) -> None:
        """Stop all transfers, and no longer offer the state."""
        self._stop_uploads(set(self._uploads))
        self._stop_download()
        self._peers.announce(is_paused=False, download=None)

    def _stop_uploads(self, route_ids: set[str]) -> None:
        for route_id in route_ids:
            self._uploads.pop(route_id).stop()
            self._peers.update(closed_uploads=(*self._peers.own.closed_uploads, route_id)[-_REMEMBERED_UPLOADS:])

    def _stop_download(self) -> None:
        if self._download is not None:
            self._download.stop()
        self._download = None


def _holders(route: StateRoute, rank: int) -> tuple[int, list[int]]:
    """Return the donor's first rank that has the same shard as `rank`, and all such ranks of the receiver."""
    shards = route.donor.shards + route.receiver.shards
    ranks = [other for other, shard in enumerate(shards) if shard == shards[rank]]
    return ranks[0], [other for other in ranks if other >= len(route.donor.shards)]


def _send(route: StateRoute, state: dict[str, Any], channel: Channel) -> None:
    sender, receivers = _holders(route, channel.rank)
    if channel.rank == sender:
        send_state(channel, receivers[:1], state)


def _receive(route: StateRoute, known: Sequence[Tensor], channel: Channel) -> dict[str, Any]:
    # A shard crosses the network once, and its first receiver passes it on within the node.
    sender, (first, *others) = _holders(route, channel.rank)
    if channel.rank != first:
        return receive_state(channel, first, known)
    state = receive_state(channel, sender, known)
    if others:
        send_state(channel, others, state)
    return state
