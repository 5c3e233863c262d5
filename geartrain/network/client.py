"""`JobTransport` on NATS: a synchronous facade over nats-py. It does not import PyTorch.

Heartbeats and transfers each have their own connections and thread, so that neither waits behind the other.
"""

from __future__ import annotations

import asyncio
import atexit
import concurrent.futures
import os
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial

from nats.aio.msg import Msg

from geartrain.common.errors import RunError
from geartrain.network.channel import Channel, may_speak_as, wire_id
from geartrain.network.chunks import CONTROL_LANE
from geartrain.network.connection import EventLoopThread, PersistentConnection, subject
from geartrain.network.heartbeat import HEARTBEAT_SECONDS, HeartbeatProcess
from geartrain.network.invite import Invite
from geartrain.network.routes import RouteReport, Routes
from geartrain.network.transport import JobTransport, PeerHeartbeat, Role, Sender

MAX_HEARTBEAT_BYTES = 2**19

_HEARD_SENDERS: Mapping[Role, Sequence[Sender]] = {
    "main": ("main", "node", "machine"),
    "node": ("main",),
    "worker": (),
    "observer": ("main", "node", "machine"),
}
_MAX_PEERS = 128
_PATIENCE_SECONDS = 3.0
_CLOSE_SECONDS = 2.0


class Client(JobTransport):
    """One worker's connections to the server and its peers; see `JobTransport`. The constructor does not wait for them.

    A forked child, such as a data loader's worker, must not use the client. Closing it there does nothing.

    Args:
        address: This worker's address, which no other client of the server has ever had; see `owned_address`.
        timeout: For how many seconds heartbeats continue while native code blocks all of Python's threads.
        has_direct_links: If False, all frames for other nodes go through the server.
    """

    def __init__(
        self, invite: Invite, address: str, role: Role, timeout: float = 600.0, *, has_direct_links: bool = True
    ) -> None:
        self._invite = invite
        self._subject = subject(invite.user, "main" if role == "main" else "node", address)
        self._route_subject = subject(invite.user, "node", address, "route")
        self._timeout = timeout
        self._pid = os.getpid()
        self._is_closed = False
        self._has_news = threading.Event()
        self._routes = Routes(invite, address, has_direct_links=has_direct_links)

        self._heard: dict[Sender, dict[str, tuple[bytes, float]]] = {"main": {}, "node": {}, "machine": {}}
        self._payload: Callable[[], bytes | None] = lambda: None
        self._heartbeat_process: HeartbeatProcess | None = None
        subscriptions = {}
        for sender in _HEARD_SENDERS[role]:
            subscriptions[subject("*", sender, "*")] = partial(self._handle_heartbeat, sender)
        self._connection = PersistentConnection(
            invite, f"{address} heartbeats", subscriptions, _PATIENCE_SECONDS, self._on_connection_change
        )
        self._thread = EventLoopThread("elastic heartbeats")
        self._thread.spawn(self._connection.run())
        self._thread.spawn(self._send_heartbeats())
        atexit.register(self.close)

    @property
    def error(self) -> str | None:
        failure = self._thread.failure or self._routes.thread.failure
        return self._connection.error if failure is None else f"the connection to the job has failed: {failure!r}"

    def check(self) -> None:
        """See `JobTransport.check`.

        Raises:
            InviteRejectedError: If the server does not match the invite.
            RunError: If one of the client's threads has failed.
        """
        if self._connection.rejection is not None:
            raise self._connection.rejection
        failure = self._thread.failure or self._routes.thread.failure
        if failure is not None:
            raise RunError("{}", self.error) from failure

    def set_heartbeat(self, payload: Callable[[], bytes | None]) -> None:
        self._payload = payload
        self._thread.submit(self._send_heartbeat())

    def heartbeats(self, sender: Sender) -> Mapping[str, PeerHeartbeat]:
        heard = self._heard[sender].copy()
        now = time.monotonic()
        return {address: PeerHeartbeat(payload, now - arrival) for address, (payload, arrival) in heard.items()}

    def listening_seconds(self) -> float:
        return self._connection.unbroken_seconds()

    def wait(self, timeout: float) -> None:
        if self._has_news.wait(timeout):
            self._has_news.clear()

    def channel(self, name: str, addresses: Sequence[str], nodes: Sequence[int] | None = None) -> Channel:
        return self._routes.open(name, addresses, nodes)

    def route(self) -> RouteReport | None:
        """Return how this worker's messages reach the other nodes of its newest channel, if it has sent any."""
        return self._routes.report()

    def rate_to(self, address: str) -> float | None:
        route = self._routes.transfers.route_to(wire_id(address))
        return None if route is None else route.rate

    def is_transferring(self) -> bool:
        return self._routes.transfers.is_working()

    def close(self) -> None:
        """Deliver what has been sent, for a few seconds at most, and disconnect. Pending operations fail."""
        # A forked child shares the parent's sockets and epoll instances, so closing them would disconnect the parent.
        if self._is_closed or os.getpid() != self._pid:
            return
        self._is_closed = True
        atexit.unregister(self.close)
        deadline = time.monotonic() + _CLOSE_SECONDS
        while self._routes.transfers.is_lingering() and time.monotonic() < deadline:
            time.sleep(0.01)
        flushes = [
            self._thread.submit(self._connection.flush()),
            self._routes.thread.submit(self._routes.connections[CONTROL_LANE].flush()),
        ]
        concurrent.futures.wait(flushes, _CLOSE_SECONDS)
        self._thread.stop()
        self._routes.thread.stop()
        self._routes.transfers.close()
        if self._heartbeat_process is not None:
            self._heartbeat_process.close()

    def _on_connection_change(self) -> None:
        if self._connection.current is None:
            # The others are probably dead too, but would take longer to notice.
            for connection in self._routes.connections:
                connection.suspect(_PATIENCE_SECONDS)
        else:
            self._thread.submit(self._send_heartbeat())

    def _handle_heartbeat(self, sender: Sender, message: Msg) -> None:
        heard = self._heard[sender]
        _, user, _, address = message.subject.split(".")
        if sender != "machine" and not may_speak_as(user, wire_id(address)):
            return
        previous, _ = heard.get(address, (b"", 0.0))
        payload = message.data or previous  # see `HeartbeatProcess`
        if not payload or len(payload) > MAX_HEARTBEAT_BYTES:
            return
        heard[address] = (payload, time.monotonic())
        if payload != previous:
            self._has_news.set()
        if len(heard) > _MAX_PEERS:
            del heard[min(heard, key=lambda other: heard[other][1])]

    async def _send_heartbeats(self) -> None:
        while True:
            # Nodes whose clocks agree send at the same moment, so a receiver wakes once for many heartbeats.
            await asyncio.sleep(HEARTBEAT_SECONDS - time.time() % HEARTBEAT_SECONDS)
            await self._send_heartbeat()
            if (report := self.route()) is not None:
                await self._connection.publish(self._route_subject, report.encode())

    async def _send_heartbeat(self) -> None:
        payload = self._payload()
        if payload is not None:
            if len(payload) > MAX_HEARTBEAT_BYTES:
                raise RunError(f"a heartbeat has {len(payload)} bytes; the limit is {MAX_HEARTBEAT_BYTES}")
            await self._connection.publish(self._subject, payload)
            if self._heartbeat_process is None:
                self._heartbeat_process = HeartbeatProcess(self._invite.encode(), self._subject, self._timeout)
        if self._heartbeat_process is not None:
            self._heartbeat_process.update(is_skipped=payload is None)
