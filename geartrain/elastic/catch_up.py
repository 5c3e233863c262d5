"""Sends the job's state from the main node to a joining node.

The joining node asks for it in its heartbeat. The transfer runs in threads, so that both keep following the protocol.

If the strategy's rounds can be replayed, the node first follows the main node, which keeps training; see `replay.py`.
Once it has the current state, it joins the open round with no share, and nobody has paused. If it falls behind, the
members pause once: for the last updates, or for a new snapshot if the main node had to discard them.
"""

from __future__ import annotations

import logging
import math
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from typing import Any

from torch import Tensor

from geartrain.common.job_record import Identifier, JobRecord, Member, Message
from geartrain.elastic.channel import Channel
from geartrain.elastic.presence import DownloadRequest, Presence, worker_address
from geartrain.elastic.protocol import JobLostError, random_id
from geartrain.elastic.replay import StateCopy
from geartrain.elastic.state_transfer import receive_state, send_state
from geartrain.elastic.transport import JobTransport
from geartrain.elastic.workers import NodeWorkers

logger = logging.getLogger(__name__)

_MAX_FAILED_DOWNLOADS = 5
_REMEMBERED_UPLOADS = 256
_MAX_BACKLOG_SNAPSHOTS = 3  # bounds the copies that wait to be sent, in units of the snapshot's size
_MAX_UPDATES_WITHOUT_GAIN = 4


class StateRoute(Message):
    """One transfer of the state. Its channel has the workers of the donor, and then those of the receiver."""

    id: Identifier
    donor: Member
    receiver: Member
    follows: bool = False

    @property
    def request(self) -> DownloadRequest:
        """What the receiver tells the main node."""
        return DownloadRequest(id=self.id, follows=self.follows)


class _RunningTransfer:
    """One worker's part of a `StateRoute`. A thread sends or receives one state after the other."""

    def __init__(self, transport: JobTransport, route: StateRoute) -> None:
        addresses = []
        nodes = []
        for index, node in enumerate([route.donor, route.receiver]):
            addresses += [worker_address(node.id, rank) for rank in range(len(node.shards))]
            nodes += [index] * len(node.shards)
        self.route = route
        self._channel = transport.channel(route.id, addresses, nodes)
        self._executor = ThreadPoolExecutor(1, "elastic state transfer")
        self._futures: dict[Future[Any], int] = {}  # with the bytes that each keeps allocated
        self._max_backlog_bytes = 0

    def submit(self, run: Callable[[Channel], Any], nbytes: int = 0) -> None:
        """Queue the transfer of one state. Fail instead if the queue would take too much memory."""
        if not self._futures:
            self._max_backlog_bytes = _MAX_BACKLOG_SNAPSHOTS * nbytes
        for future in list(self._futures):
            if future.done() and future.exception() is None:
                del self._futures[future]
        if sum(self._futures.values()) + nbytes > self._max_backlog_bytes:
            self._channel.abort("the updates arrive faster than they can be sent")
        self.future = self._executor.submit(run, self._channel)
        self._futures[self.future] = nbytes

    @property
    def error(self) -> str | None:
        for future in self._futures:
            if future.done() and future.exception() is not None:
                return str(future.exception()) or "unknown error"
        return None

    def stop(self) -> None:
        """Return once the thread no longer reads the model."""
        if self.route.follows or not self.future.done():  # otherwise the other end would wait for more
            self._channel.abort("the transfer was cancelled")
        self._channel.close()
        self._executor.shutdown(cancel_futures=True)


class StateTransfers:
    """A node's transfers. Its first worker calls the `plan_` methods, and all workers then call the others."""

    def __init__(self, transport: JobTransport, workers: NodeWorkers) -> None:
        self._transport = transport
        self._workers = workers
        self._uploads: dict[str, _RunningTransfer] = {}
        self._closed_uploads = deque[str](maxlen=_REMEMBERED_UPLOADS)
        self._download: _RunningTransfer | None = None
        self._download_errors: list[str] = []
        self._has_followed = False
        self._smallest_lag = math.inf
        self._updates_without_gain = 0

    @property
    def has_followers(self) -> bool:
        return any(upload.route.follows for upload in self._uploads.values())

    @property
    def needs_pause(self) -> bool:
        """Whether this node has tried to catch up with the training members, and has failed."""
        is_following = self._download is not None and self._download.route.follows
        if is_following:
            return self._updates_without_gain >= _MAX_UPDATES_WITHOUT_GAIN
        return self._has_followed

    def note_lag(self, lag: int, *, can_join: bool) -> None:
        """Report by how many commits an update has left this node behind, and whether it could join with it."""
        if lag == 0 and not can_join:
            self._updates_without_gain = _MAX_UPDATES_WITHOUT_GAIN
        elif lag >= self._smallest_lag:
            self._updates_without_gain += 1
        elif not self.needs_pause:
            self._smallest_lag = lag
            self._updates_without_gain = 0

    def plan_uploads(
        self, record: JobRecord, waiting: Sequence[Presence], *, is_paused: bool
    ) -> tuple[StateRoute, ...]:
        """Return the transfers that the `waiting` nodes have asked the main node for, and that can run now."""
        routes = []
        for presence in waiting:
            request = presence.download
            if request is None or request.id in self._closed_uploads:
                continue
            if request.follows:
                is_served = not record.is_finished
            else:
                is_served = is_paused and record.joiner(presence.node.id) is not None
            if is_served:
                routes.append(
                    StateRoute(id=request.id, donor=record.main, receiver=presence.node, follows=request.follows)
                )
        return tuple(routes)

    def plan_download(self, record: JobRecord, own: Member) -> StateRoute | None:
        """Return the transfer to ask the main node for, if any. Raises `JobLostError` after repeated failures."""
        if self._download is not None:
            route = self._download.route
            if route.donor.id != record.main_id:
                self._forget_following()
            elif not (route.follows and record.is_finished):
                return route
        if len(self._download_errors) >= _MAX_FAILED_DOWNLOADS:
            raise JobLostError(f"it could not download the job's state: {self._download_errors[-1]}")
        follows = record.joiner(own.id) is None
        if follows and self._has_followed:
            return None
        if follows:
            logger.warning("Downloading the job's state while the other nodes train")
            self._has_followed = True
        return StateRoute(id=random_id(), donor=record.main, receiver=own, follows=follows)

    def has_new_follower(self, routes: Sequence[StateRoute]) -> bool:
        return any(route.follows and route.id not in self._uploads for route in routes)

    def send_updates(self, updates: StateCopy) -> None:
        """Queue `updates` for the nodes that follow this one."""
        for upload in self._uploads.values():
            if upload.route.follows:
                upload.submit(partial(_send, upload.route, updates.state), updates.nbytes)

    def upload(
        self, routes: Sequence[StateRoute], get_state: Callable[[], dict[str, Any]], snapshot: StateCopy | None
    ) -> None:
        """Run the uploads of `routes`, and stop all others.

        Args:
            get_state: Returns the state for a node that the members pause for. It must not change until `resume`.
            snapshot: The state for new followers. Without it, they wait.
        """
        if not routes and not self._uploads:
            return
        for route in routes:
            if route.id in self._uploads:
                continue
            first = snapshot if route.follows else StateCopy(get_state(), nbytes=0)
            if first is not None:
                self._uploads[route.id] = _RunningTransfer(self._transport, route)
                self._uploads[route.id].submit(partial(_send, route, first.state), first.nbytes)
        wanted = {route.id for route in routes}
        for failed in self._workers.share([key for key, upload in self._uploads.items() if upload.error]):
            wanted.difference_update(failed)
        self._stop_uploads(self._uploads.keys() - wanted)

    def download(self, route: StateRoute | None, get_known: Callable[[], Iterable[Tensor]]) -> dict[str, Any] | None:
        """Run the download of `route`, and return the next state once all workers have theirs.

        Args:
            get_known: Returns tensors that need not be sent if they are part of the state.
        """
        if self._download is not None and (route is None or route.id != self._download.route.id):
            self._stop_download()
        if route is None:
            return None
        if self._download is None:
            self._download = _RunningTransfer(self._transport, route)
            self._download.submit(partial(_receive, route, list(get_known())))
        download = self._download
        outcomes = self._workers.share([download.future.done(), download.error])
        errors = [error for _, error in outcomes if error]
        if errors:
            self._download_errors.append(errors[0])
            self._stop_download()
        if errors or not all(is_done for is_done, _ in outcomes):
            return None
        self._download_errors.clear()
        state: dict[str, Any] = download.future.result()
        if route.follows:
            download.submit(partial(_receive, route, []))
        else:
            self._stop_download()
        return state

    def resume(self) -> None:
        """Stop the transfers that cannot run while this node trains."""
        self._stop_uploads({key for key, upload in self._uploads.items() if not upload.route.follows})
        self._stop_download()
        self._forget_following()

    def _forget_following(self) -> None:
        self._has_followed = False
        self._smallest_lag = math.inf
        self._updates_without_gain = 0

    def stop(self) -> None:
        """Stop all transfers."""
        self._stop_uploads(set(self._uploads))
        self.resume()

    def _stop_uploads(self, route_ids: set[str]) -> None:
        for route_id in route_ids:
            self._uploads.pop(route_id).stop()
            self._closed_uploads.append(route_id)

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
