"""Carries a worker's frames: by Unix socket within its node, on a direct link, or through the server."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from typing import Literal, NamedTuple

from nats.aio.msg import Msg
from pydantic import Field, ValidationError

from geartrain.common.job_record import Message
from geartrain.network.channel import TICK_SECONDS, Channel, Transfers, is_main_worker, may_speak_as, wire_id
from geartrain.network.chunks import CONTROL_LANE, NUM_LANES, frame_sender
from geartrain.network.connection import EventLoopThread, PersistentConnection, subject
from geartrain.network.direct_links import DirectLinks, Greeting, are_direct_links_enabled
from geartrain.network.invite import Invite
from geartrain.network.siblings import Siblings

_PATIENCE_SECONDS = 15.0  # a ping can wait behind chunks
_GREETING = "greeting"


class RouteReport(Message):
    """How messages reach other nodes. `rate` is in bytes per second, to the slowest of them."""

    route: Literal["direct", "relay", "mixed"]
    rate: float | None = Field(default=None, gt=0, lt=1e15)

    @classmethod
    def combine(cls, reports: Sequence[RouteReport]) -> RouteReport:
        """Return the report for one or more peers or workers together."""
        route = reports[0].route if all(report.route == reports[0].route for report in reports) else "mixed"
        return cls(route=route, rate=min((report.rate for report in reports if report.rate), default=None))


class _QueuedFrame(NamedTuple):
    """A frame or a greeting. Only one for a direct link has its `payload` apart from `data`."""

    peer: bytes
    lane: int
    data: bytes
    payload: bytes | memoryview | None = None
    is_greeting: bool = False


class Routes:
    """Connects `transfers` to the network, on a thread of its own."""

    def __init__(self, invite: Invite, address: str, *, has_direct_links: bool) -> None:
        has_direct_links = has_direct_links and are_direct_links_enabled()
        self.transfers = Transfers(address, self._queue, send_direct=self._queue if has_direct_links else None)
        self.thread = EventLoopThread("elastic transfers")
        self.connections: list[PersistentConnection] = []
        self._invite = invite
        self._outbox = deque[_QueuedFrame]()
        self._has_frames = asyncio.Event()
        self._is_sending = False
        self._siblings = Siblings(self.transfers, self.thread, invite.fingerprint)
        self._other_nodes: list[str] = []  # the workers of the newest channel
        for lane in range(NUM_LANES):
            subscriptions = {subject("*", "*", self.transfers.id.hex(), lane): self._handle_frame}
            if lane == CONTROL_LANE:
                subscriptions[subject("*", "*", self.transfers.id.hex(), _GREETING)] = self._handle_greeting
            self.connections.append(
                PersistentConnection(invite, f"{address} lane {lane}", subscriptions, _PATIENCE_SECONDS)
            )
        self._links: DirectLinks | None = None
        if has_direct_links:
            self._links = DirectLinks(self.transfers, self.connections[CONTROL_LANE], self._greet)
        for connection in self.connections:
            self.thread.spawn(connection.run())
        self.thread.spawn(self._send_frames())
        self.thread.spawn(self._tick())

    def open(self, name: str, addresses: Sequence[str], nodes: Sequence[int] | None) -> Channel:
        """See `Transfers.open`."""
        node_of = dict(zip(addresses, nodes or range(len(addresses)), strict=True))
        own_node = node_of.pop(self.transfers.address)
        self._siblings.add(address for address, node in node_of.items() if node == own_node)
        self._other_nodes = [address for address, node in node_of.items() if node != own_node]
        return self.transfers.open(name, addresses, nodes)

    def report(self) -> RouteReport | None:
        """See `Client.route`."""
        routes = filter(None, (self.transfers.route_to(wire_id(address)) for address in self._other_nodes))
        reports = [RouteReport(route="direct" if route.is_direct else "relay", rate=route.rate) for route in routes]
        return RouteReport.combine(reports) if reports else None

    def _handle_frame(self, message: Msg) -> None:
        if _is_from(message, frame_sender(message.data)):
            self.transfers.handle(message.data)

    def _handle_greeting(self, message: Msg) -> None:
        size = len(self.transfers.id)
        sender = message.data[:size]
        if self._links is not None and sender not in self._siblings and _is_from(message, sender):
            with suppress(ValidationError):
                self._links.handle_greeting(sender, Greeting.model_validate_json(message.data[size:]))

    def _greet(self, peer: bytes, greeting: Greeting) -> None:
        self._queue(peer, CONTROL_LANE, self.transfers.id + greeting.encode(), is_greeting=True)

    def _queue(
        self,
        peer: bytes,
        lane: int,
        data: bytes,
        payload: bytes | memoryview | None = None,
        *,
        is_greeting: bool = False,
    ) -> None:
        self._outbox.append(_QueuedFrame(peer, lane, data, payload, is_greeting))
        if not self._is_sending:  # waking the thread costs a system call
            self._is_sending = True
            self.thread.call(self._has_frames.set)

    async def _send_frames(self) -> None:
        while True:
            await self._has_frames.wait()
            self._has_frames.clear()
            self._is_sending = False
            used_links = set()
            while self._outbox:
                frame = self._outbox.popleft()
                if frame.payload is None:
                    await self._publish(frame)
                elif self._links is not None and (link := self._links.link_to(frame.peer)):
                    link.send(frame.lane, frame.data, frame.payload)
                    used_links.add(link)
            for link in used_links:
                link.receive()

    async def _publish(self, frame: _QueuedFrame) -> None:
        if frame.peer in self._siblings:
            if self._siblings.send(frame.peer, frame.data):
                return
        elif self._links is not None:
            self._links.meet(frame.peer)
        topic = _GREETING if frame.is_greeting else frame.lane
        name = subject(self._invite.user, _subject_kind(self.transfers.id), frame.peer.hex(), topic)
        await self.connections[frame.lane].publish(name, frame.data)

    async def _tick(self) -> None:
        try:
            while True:
                await asyncio.sleep(TICK_SECONDS)
                self.transfers.tick()
                if self._links is not None:
                    self._links.tick()
        finally:
            self.transfers.close()  # without ticks, not even an abort would end a wait
            if self._links is not None:
                links, self._links = self._links, None
                links.close()


def _is_from(message: Msg, sender: bytes) -> bool:
    """Return whether the invite that has published `message` may speak as the worker `sender`."""
    _, user, kind, *_ = message.subject.split(".")
    return kind == _subject_kind(sender) and may_speak_as(user, sender)


def _subject_kind(sender: bytes) -> str:
    """Frames of a main node, such as the state for a joining node, count only where others cannot publish."""
    return "main" if is_main_worker(sender) else "chunks"
