"""Sends the job's state from the main node to a joining node, once.

The joining node asks for it in its heartbeat. The transfer runs in threads, so that both keep following the protocol.

The main node sends a snapshot while it keeps training, and then the updates since; see `replay.py`. Once the node has
the current state, it joins the open round with no share, and nobody has paused. If it stops gaining on the members, the
main node asks its `Coordinator` for a pause, in which the same transfer continues. A state that is small, that cannot
be replayed, or for whose snapshot there is no room is sent in a pause, without a copy.
"""

from __future__ import annotations

import logging
import math
from collections import deque
from collections.abc import Callable, Collection, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import astuple, dataclass, field, replace
from functools import partial
from typing import Any

from geartrain.common.job_record import JobRecord, Member, Message
from geartrain.elastic.presence import DownloadRequest, Presence, worker_address
from geartrain.elastic.protocol import JobLostError, random_id
from geartrain.elastic.replay import ReplayedState, Update, UpdateLog, tensors_in
from geartrain.elastic.state_transfer import (
    PackedState,
    SendProgress,
    pack_state,
    receive_state,
    send_state,
    stage_snapshot,
    unpack_state,
)
from geartrain.elastic.workers import NodeWorkers
from geartrain.network.channel import Channel
from geartrain.network.transport import JobTransport

logger = logging.getLogger(__name__)

_MAX_FAILED_DOWNLOADS = 5
_REMEMBERED_UPLOADS = 256
_MAX_BATCHES_WITHOUT_GAIN = 3
_MIN_BACKLOG_BYTES = 2**24  # covers the round trips before the first byte of a small snapshot
_MIN_MEASURED_SECONDS = 2.0  # windows and TCP connections start slowly


class StateRoute(Message):
    """One transfer of the state. Its channel has the workers of the donor, and then those of the receiver.

    Attributes:
        is_awaited: Whether the members pause for the receiver, or are about to.
    """

    request: DownloadRequest
    donor: Member
    receiver: Member
    is_awaited: bool = False


@dataclass(frozen=True)
class Position:
    """Where the main node stands between two steps.

    Attributes:
        can_continue: Whether a node with this state could train on. It cannot if it would miss the start of a round.
        is_round_logged: Whether the open round, if there is one, has begun after the log.
    """

    state_id: str
    step: int
    is_paused: bool
    can_continue: bool
    is_round_logged: bool = field(compare=False)  # it differs between the workers


@dataclass(frozen=True)
class PauseRequest:
    """Asks the members to wait for a node. The estimates are 0 until its link has been measured.

    Attributes:
        seconds: For the rest of the transfer.
        round_seconds: For the result of one round on that link.
    """

    node_id: str
    seconds: float = 0.0
    round_seconds: float = 0.0


class _RunningTransfer:
    """One worker's part of a `StateRoute`. A thread sends or receives one state after the other."""

    def __init__(self, transport: JobTransport, route: StateRoute) -> None:
        addresses = []
        nodes = []
        for index, node in enumerate([route.donor, route.receiver]):
            addresses += [worker_address(node.id, rank) for rank in range(len(node.shards))]
            nodes += [index] * len(node.shards)
        self.route = route
        self._channel = transport.channel(route.request.id, addresses, nodes)
        self._executor = ThreadPoolExecutor(1, "elastic state transfer")
        self.future = Future[Any]()
        self.future.set_result(None)

    def start(self, run: Callable[[Channel], Any]) -> None:
        """Transfer one state, once the previous one is done."""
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


@dataclass(frozen=True)
class _UploadStatus:
    """An upload of one worker, or the sum over those of a node. See `SendProgress`."""

    num_failed: int
    num_busy: int
    num_updates: int
    pending_bytes: int
    allowed_bytes: int
    round_bytes: int
    bytes_per_second: float


class _StateUpload(_RunningTransfer):
    """The main node's side of a transfer.

    Attributes:
        follows: Whether it began with a snapshot, and so can continue while the members train.
        backlog: The updates that have not been sent.
        position, checksums: Those of the last state that was sent; see `ReplayedState.untrained_checksums`.
        needs_pause: Whether the receiver cannot catch up otherwise.
    """

    def __init__(self, transport: JobTransport, route: StateRoute, position: Position, *, follows: bool) -> None:
        super().__init__(transport, route)
        self.follows = follows
        self.backlog: list[Update] = []
        self.position = position
        self.checksums: dict[str, str] = {}
        self.needs_pause = not follows
        self._has_sent_updates = False
        self._progress = SendProgress()
        self._largest_step_bytes = _MIN_BACKLOG_BYTES
        self._lag = 0  # in steps that had news, since the last batch
        self._smallest_lag = math.inf
        self._batches_without_gain = 0

    @property
    def is_sending_snapshot(self) -> bool:
        return self.follows and not self._has_sent_updates and not self.future.done()

    def send(self, state: PackedState) -> None:
        self._progress.expect(state.copied_bytes)
        self.start(partial(_send, self.route, replace(state, tensors=dict(state.tensors)), self._progress))

    def add_updates(self, updates: Sequence[Update]) -> None:
        self.backlog += updates
        self._largest_step_bytes = max(self._largest_step_bytes, sum(update.nbytes for update in updates))

    def has_news(self, position: Position) -> bool:
        if position.state_id != self.position.state_id:
            return True
        return position.can_continue and not self.position.can_continue

    def note_lag(self) -> None:
        self._lag += 1

    def note_batch(self, position: Position) -> None:
        """Record that the backlog is being sent, and decide whether the receiver is still gaining on the members."""
        if self._lag < self._smallest_lag:
            self._smallest_lag = self._lag
            self._batches_without_gain = 0
        else:
            self._batches_without_gain += 1
        is_as_close_as_possible = self._lag <= 1 and not position.can_continue
        if is_as_close_as_possible or self._batches_without_gain >= _MAX_BATCHES_WITHOUT_GAIN:
            self.needs_pause = True
        self._lag = 0
        self.backlog = []
        self.position = position
        self._has_sent_updates = True

    def status(self, round_bytes: int) -> _UploadStatus:
        progress = self._progress
        is_measured = progress.seconds >= _MIN_MEASURED_SECONDS
        return _UploadStatus(
            num_failed=int(self.error is not None),
            num_busy=int(not self.future.done()),
            num_updates=len(self.backlog),
            pending_bytes=progress.pending_bytes + sum(update.nbytes for update in self.backlog),
            # If the link has room, the snapshot shrinks faster than the backlog grows.
            allowed_bytes=progress.largest_bytes + self._largest_step_bytes if progress.largest_bytes else 0,
            round_bytes=round_bytes,
            bytes_per_second=progress.sent_bytes / progress.seconds if is_measured else 0.0,
        )


def plan_uploads(record: JobRecord, waiting: Sequence[Presence], awaited: Collection[str]) -> tuple[StateRoute, ...]:
    """Return the transfers that the `waiting` nodes have asked for. The members pause for those in `awaited`."""
    routes = []
    for presence in waiting:
        request = presence.download
        if request is not None and request.is_final == record.is_finished:
            is_awaited = presence.node.id in awaited
            routes.append(StateRoute(request=request, donor=record.main, receiver=presence.node, is_awaited=is_awaited))
    return tuple(routes)


class Uploads:
    """The transfers of a main node. All its workers call the methods at the same points.

    Args:
        get_state: Returns the node's state.
        is_sender: Whether this is the first worker with its shard.
        is_replayable: See `ReplayedState.is_worth_replaying`.

    Attributes:
        log: Collects the updates for the nodes that catch up, if this worker sends any.
    """

    def __init__(
        self,
        transport: JobTransport,
        workers: NodeWorkers,
        replica: ReplayedState,
        get_state: Callable[[], dict[str, Any]],
        *,
        is_sender: bool,
        is_replayable: bool,
    ) -> None:
        self._transport = transport
        self._workers = workers
        self._replica = replica
        self._get_state = get_state
        self._is_sender = is_sender
        self._is_replayable = is_replayable
        self._uploads: dict[str, _StateUpload] = {}
        self._closed = deque[str](maxlen=_REMEMBERED_UPLOADS)
        self.log: UpdateLog | None = None
        self._first_logged_step: int | None = None
        self._position: Position | None = None

    def serve(self, routes: Sequence[StateRoute], position: Position) -> list[PauseRequest]:
        """Run the transfers of `routes`, and stop all others. Return those that need a pause.

        In a pause, the state must not change until `resume`.
        """
        routes = [route for route in routes if route.request.id not in self._closed]
        self._stop(self._uploads.keys() - {route.request.id for route in routes})
        if not routes:
            self._close_log()
            return []
        has_moved = position != self._position
        self._position = position
        is_complete = not has_moved or self._collect_updates()
        requests = []
        new_routes = []
        for route in routes:
            if route.request.id not in self._uploads:
                new_routes.append(route)
            elif request := self._continue(self._uploads[route.request.id], position, has_moved):
                requests.append(request)

        followers = []
        for route in new_routes:
            if route.request.id in self._closed:
                continue
            if not route.is_awaited:
                followers.append(route)
            elif position.is_paused:
                self._begin([route], position, self._pack(position), follows=False)
        if followers and not (is_complete and self._begin_following(followers, position)):
            requests += [PauseRequest(route.receiver.id) for route in followers]
        return requests

    def _collect_updates(self) -> bool:
        """Queue what the log has for each follower. If that is incomplete, give up on them and return False."""
        if self._first_logged_step is None:
            return True
        followers = {key: upload for key, upload in self._uploads.items() if upload.follows}
        updates = [] if self.log is None else self.log.take_updates()
        if not all(self._workers.share(self.log is None or self.log.is_complete)):
            self._stop(set(followers))
            self._close_log()
            return False
        for upload in followers.values():
            upload.add_updates(updates)
        return True

    def _continue(self, upload: _StateUpload, position: Position, has_moved: bool) -> PauseRequest | None:
        own = upload.status(0 if self.log is None else self.log.round_bytes)
        status = _UploadStatus(*map(sum, zip(*self._workers.share(astuple(own)), strict=True)))
        if status.num_failed:
            self._stop({upload.route.request.id})
            return None
        if upload.follows and (status.num_updates or upload.has_news(position)):
            if has_moved:
                upload.note_lag()
            if has_moved and status.pending_bytes > status.allowed_bytes:
                upload.needs_pause = True
            if not status.num_busy:
                self._send_backlog(upload, position)
        if not upload.needs_pause:
            return None
        rate = status.bytes_per_second or math.inf
        return PauseRequest(upload.route.receiver.id, status.pending_bytes / rate, status.round_bytes / rate)

    def _send_backlog(self, upload: _StateUpload, position: Position) -> None:
        if self._is_sender:
            state = self._state_at(position)
            checksums = self._replica.untrained_checksums(state)
            changed = [name for name, checksum in checksums.items() if checksum != upload.checksums.get(name)]
            upload.checksums = checksums
            state = self._replica.shorten(state, upload.backlog, changed)
            upload.send(pack_state(state, copy=True, owned=tensors_in(state["updates"])))
        upload.note_batch(position)

    def _begin_following(self, routes: Sequence[StateRoute], position: Position) -> bool:
        """Send a snapshot as soon as that is possible. Return False if it never will be."""
        if not self._is_replayable:
            return False
        if self._first_logged_step is None:
            self._first_logged_step = position.step
            if self._is_sender:
                self.log = UpdateLog(self._replica)
        # A mean that the next step applies may be on its way already, and the log must have it.
        if position.step == self._first_logged_step or not all(self._workers.share(position.is_round_logged)):
            return True
        # One at a time bounds the host memory. They would share the main node's link anyway.
        if any(self._workers.share(any(upload.is_sending_snapshot for upload in self._uploads.values()))):
            return True
        state = self._pack(position)
        if not all(self._workers.share(state is None or stage_snapshot(state))):
            return False
        self._begin(routes, position, state, follows=True)
        return True

    def _pack(self, position: Position) -> PackedState | None:
        if not self._is_sender:
            return None
        return pack_state(self._state_at(position), copy=False, frozen=self._replica.frozen_parameters)

    def _begin(
        self, routes: Sequence[StateRoute], position: Position, state: PackedState | None, *, follows: bool
    ) -> None:
        checksums = self._replica.untrained_checksums(self._get_state()) if follows and self._is_sender else {}
        for route in routes:
            upload = _StateUpload(self._transport, route, position, follows=follows)
            upload.checksums = checksums
            self._uploads[route.request.id] = upload
            if state is not None:
                upload.send(state)

    def _state_at(self, position: Position) -> dict[str, Any]:
        return {**self._get_state(), "can_continue": position.can_continue}

    def resume(self) -> None:
        """Stop the transfers that cannot run while this node trains."""
        self._stop({key for key, upload in self._uploads.items() if not upload.follows})

    def close(self) -> None:
        """Stop all transfers."""
        self._stop(set(self._uploads))
        self._close_log()

    def _stop(self, request_ids: set[str]) -> None:
        for request_id in request_ids:
            self._uploads.pop(request_id).stop()
            self._closed.append(request_id)

    def _close_log(self) -> None:
        if self.log is not None:
            self.log.close()
        self.log = None
        self._first_logged_step = None


class Download:
    """The transfer of a joining node. Its first worker calls `plan`, and all workers then call `poll`.

    Attributes:
        has_failed: Whether a transfer has failed since this node last trained. It then waits for a pause.
    """

    def __init__(self, transport: JobTransport, workers: NodeWorkers) -> None:
        self._transport = transport
        self._workers = workers
        self._transfer: _RunningTransfer | None = None
        self._errors: list[str] = []
        self.has_failed = False

    def plan(self, record: JobRecord, own: Member) -> StateRoute | None:
        """Return the transfer to ask the main node for, if any. Raises `JobLostError` after repeated failures."""
        if self._transfer is not None:
            route = self._transfer.route
            if route.donor.id == record.main_id and route.request.is_final == record.is_finished:
                return route
        if len(self._errors) >= _MAX_FAILED_DOWNLOADS:
            raise JobLostError(f"it could not download the job's state: {self._errors[-1]}")
        if record.joiner(own.id) is None:
            if self.has_failed:
                return None
            logger.warning("Downloading the job's state while the other nodes train")
        request = DownloadRequest(id=random_id(), is_final=record.is_finished)
        return StateRoute(request=request, donor=record.main, receiver=own)

    def poll(self, route: StateRoute | None, get_known: Callable[[], PackedState]) -> dict[str, Any] | None:
        """Run the transfer of `route`, and return the next state once all workers have theirs.

        Args:
            get_known: See `receive_state`.
        """
        if self._transfer is not None and (route is None or route.request != self._transfer.route.request):
            self._stop()
        if route is None:
            return None
        if self._transfer is None:
            known = get_known()
            self._transfer = _RunningTransfer(self._transport, route)
            self._transfer.start(partial(_receive, route, known))
        transfer = self._transfer
        outcomes = self._workers.share([transfer.future.done(), transfer.error])
        errors = [error for _, error in outcomes if error]
        if errors:
            self.fail(errors[0])
        if errors or not all(is_done for is_done, _ in outcomes):
            return None
        self._errors.clear()
        state = unpack_state(transfer.future.result())
        transfer.start(partial(_receive, route, PackedState(b"", {})))
        return state

    def fail(self, error: str) -> None:
        """Give up the transfer, so that the next one begins with a whole state."""
        self._errors.append(error)
        self.has_failed = True
        self._stop()

    def close(self) -> None:
        """Stop the transfer, because this node trains, stands by or leaves."""
        self._stop()
        self.has_failed = False

    def _stop(self) -> None:
        if self._transfer is not None:
            self._transfer.stop()
        self._transfer = None


def _holders(route: StateRoute, rank: int) -> tuple[int, list[int]]:
    """Return the donor's first rank that has the same shard as `rank`, and all such ranks of the receiver."""
    shards = route.donor.shards + route.receiver.shards
    ranks = [other for other, shard in enumerate(shards) if shard == shards[rank]]
    return ranks[0], [other for other in ranks if other >= len(route.donor.shards)]


def _send(route: StateRoute, state: PackedState, progress: SendProgress, channel: Channel) -> None:
    _, receivers = _holders(route, channel.rank)
    send_state(channel, receivers[0], state, progress)


def _receive(route: StateRoute, known: PackedState, channel: Channel) -> PackedState:
    # A shard crosses the network once, and its first receiver passes it on within the node.
    sender, (first, *others) = _holders(route, channel.rank)
    if channel.rank != first:
        return receive_state(channel, first, known)
    state = receive_state(channel, sender, known)
    for other in others:
        send_state(channel, other, replace(state, tensors=dict(state.tensors)), SendProgress())
    return state
