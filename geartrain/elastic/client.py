"""`JobTransport` on NATS: a synchronous facade over nats-py. It does not import PyTorch.

Heartbeats, the record and transfers each have their own connections and thread, so that none waits behind another.
"""

from __future__ import annotations

import asyncio
import atexit
import concurrent.futures
import os
import threading
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace

from nats.aio.msg import Msg

from geartrain.common.errors import ConfigurationError, RunError
from geartrain.elastic.channel import Channel, wire_id
from geartrain.elastic.chunks import CONTROL_LANE
from geartrain.elastic.connection import EventLoopThread, PersistentConnection, job_subject
from geartrain.elastic.heartbeat_process import HEARTBEAT_SECONDS, MAX_HEARTBEAT_BYTES, HeartbeatProcess
from geartrain.elastic.invite import Invite
from geartrain.elastic.lanes import MAX_FRAME_BYTES, Lanes
from geartrain.elastic.store import MAX_RECORD_BYTES, REQUEST_SECONDS, RecordStore
from geartrain.elastic.transport import JobTransport, PeerHeartbeat, StoreEntry

MAX_MESSAGE_BYTES = 2**17

_MAX_MESSAGES = 1024
_MAX_PEERS = 1024
_HEARTBEAT_PATIENCE_SECONDS = 3.0
_RECORD_PATIENCE_SECONDS = 6.0
_CLOSE_SECONDS = 2.0


class Client(JobTransport):
    """One worker's connections to the server; see `JobTransport`. The constructor does not wait for them.

    A forked child, such as a data loader's worker, must not use the client. Closing it there does nothing.

    Args:
        address: This worker's address, which no other client of the job has ever had.
        timeout: For how many seconds heartbeats continue while native code blocks all of Python's threads.
    """

    def __init__(self, invite: Invite, address: str, timeout: float = 600.0) -> None:
        # Spread the workers over the servers of a cluster.
        first = wire_id(address)[0] % len(invite.servers)
        invite = replace(invite, servers=invite.servers[first:] + invite.servers[:first])
        self._invite = invite
        self._address = address
        self._timeout = timeout
        self._pid = os.getpid()
        self._is_closed = False
        self._has_news = threading.Event()
        self._lanes = Lanes(invite, address)

        self._store = RecordStore(invite, self._has_news.set)
        self._last_read: StoreEntry | None = None
        self._messages = deque[bytes](maxlen=_MAX_MESSAGES)
        subscriptions: dict[str, Callable[[Msg], None]] = {
            self._store.subject: self._store.handle_update,
            job_subject(invite, "messages", address): self._handle_message,
        }
        self._record_connection = PersistentConnection(
            invite, f"{address} record", subscriptions, _RECORD_PATIENCE_SECONDS, self._on_record_connection
        )
        self._record_thread = EventLoopThread("elastic record")
        self._record_thread.spawn(self._record_connection.run())
        self._record_thread.spawn(self._store.run())

        self._heard: dict[str, tuple[bytes, float]] = {}
        self._payload: Callable[[], bytes | None] = lambda: None
        self._heartbeat_process: HeartbeatProcess | None = None
        subscriptions = {job_subject(invite, "heartbeats", "*"): self._handle_heartbeat}
        self._heartbeat_connection = PersistentConnection(
            invite, f"{address} heartbeats", subscriptions, _HEARTBEAT_PATIENCE_SECONDS, self._on_heartbeat_connection
        )
        self._heartbeat_thread = EventLoopThread("elastic heartbeats")
        self._heartbeat_thread.spawn(self._heartbeat_connection.run())
        self._heartbeat_thread.spawn(self._send_heartbeats())

        self._threads = (self._heartbeat_thread, self._record_thread, self._lanes.thread)
        atexit.register(self.close)

    @property
    def error(self) -> str | None:
        """Why the record cannot be read at the moment, or None."""
        return self._record_connection.error or self._store.error

    def read(self) -> StoreEntry | None:
        """See `JobTransport.read`.

        Raises:
            InviteRejectedError: If the server does not match the invite.
            ConfigurationError: If the server's limit on the size of messages is too low.
            RunError: If one of the client's threads has failed.
        """
        if self._record_connection.rejection is not None:
            raise self._record_connection.rejection
        connection = self._record_connection.current
        if connection is not None and connection.max_payload < MAX_FRAME_BYTES:
            raise ConfigurationError(
                f"the NATS server's max_payload is {connection.max_payload} bytes; it needs {MAX_FRAME_BYTES}\n"
                "  set it to its default of 1 MB"
            )
        for thread in self._threads:
            if thread.failure is not None:
                raise RunError(f"the connection to the job has failed: {thread.failure!r}") from thread.failure
        entry = self._store.entry
        self._last_read = entry
        return entry

    def compare_and_set(self, value: bytes, revision: int) -> bool:
        _check_size("the job's record", value, MAX_RECORD_BYTES)
        # A store that has lost writes can reach the same revision with another value, so the value must match too.
        expected = self._last_read
        if expected is None or expected.revision != revision:
            return False
        try:
            return self._record_thread.submit(self._store.compare_and_set(value, expected)).result(2 * REQUEST_SECONDS)
        except (TimeoutError, concurrent.futures.CancelledError):
            return False

    def set_heartbeat(self, payload: Callable[[], bytes | None]) -> None:
        self._payload = payload
        self._heartbeat_thread.submit(self._send_heartbeat())

    def heartbeats(self) -> Mapping[str, PeerHeartbeat]:
        heard = self._heard.copy()
        now = time.monotonic()
        return {address: PeerHeartbeat(payload, now - arrival) for address, (payload, arrival) in heard.items()}

    def listening_seconds(self) -> float:
        return self._heartbeat_connection.unbroken_seconds()

    def send(self, address: str, payload: bytes) -> None:
        _check_size("a message", payload, MAX_MESSAGE_BYTES)
        subject = job_subject(self._invite, "messages", address)
        self._record_thread.submit(self._record_connection.publish(subject, payload))

    def receive(self) -> list[bytes]:
        messages = []
        while True:
            try:
                messages.append(self._messages.popleft())
            except IndexError:
                return messages

    def wait(self, timeout: float) -> None:
        if self._has_news.wait(timeout):
            self._has_news.clear()

    def channel(self, name: str, addresses: Sequence[str], nodes: Sequence[int] | None = None) -> Channel:
        channel = self._lanes.transfers.open(name, addresses, nodes)
        node_of = dict(zip(addresses, channel.nodes, strict=True))
        own_node = node_of.pop(self._address)
        self._lanes.add_siblings(address for address, node in node_of.items() if node == own_node)
        return channel

    def close(self) -> None:
        """Deliver what has been sent, for a few seconds at most, and disconnect. Pending operations fail."""
        # A forked child shares the parent's sockets and epoll instances, so closing them would disconnect the parent.
        if self._is_closed or os.getpid() != self._pid:
            return
        self._is_closed = True
        atexit.unregister(self.close)
        deadline = time.monotonic() + _CLOSE_SECONDS
        while self._lanes.transfers.is_lingering() and time.monotonic() < deadline:
            time.sleep(0.01)
        flushes = [
            self._heartbeat_thread.submit(self._heartbeat_connection.flush()),
            self._record_thread.submit(self._record_connection.flush()),
            self._lanes.thread.submit(self._lanes.connections[CONTROL_LANE].flush()),
        ]
        concurrent.futures.wait(flushes, _CLOSE_SECONDS)
        for thread in self._threads:
            thread.stop()
        self._lanes.transfers.close()
        if self._heartbeat_process is not None:
            self._heartbeat_process.close()

    def _on_record_connection(self) -> None:
        self._store.set_connection(self._record_connection.current)

    def _on_heartbeat_connection(self) -> None:
        if self._heartbeat_connection.current is None:
            # The others are probably dead too, but would take longer to notice.
            for connection in (self._record_connection, *self._lanes.connections):
                connection.suspect(_HEARTBEAT_PATIENCE_SECONDS)
        else:
            self._heartbeat_thread.submit(self._send_heartbeat())

    def _handle_message(self, message: Msg) -> None:
        if len(message.data) <= MAX_MESSAGE_BYTES:
            self._messages.append(message.data)
            self._has_news.set()

    def _handle_heartbeat(self, message: Msg) -> None:
        if len(message.data) > MAX_HEARTBEAT_BYTES:
            return
        self._heard[message.subject.rpartition(".")[2]] = (message.data, time.monotonic())
        if len(self._heard) > _MAX_PEERS:
            oldest = min(self._heard, key=lambda address: self._heard[address][1])
            del self._heard[oldest]

    async def _send_heartbeats(self) -> None:
        while True:
            # Nodes whose clocks agree send at the same moment, so a receiver wakes once for many heartbeats.
            await asyncio.sleep(HEARTBEAT_SECONDS - time.time() % HEARTBEAT_SECONDS)
            await self._send_heartbeat()

    async def _send_heartbeat(self) -> None:
        payload = self._payload()
        subject = job_subject(self._invite, "heartbeats", self._address)
        if payload is not None:
            _check_size("a heartbeat", payload, MAX_HEARTBEAT_BYTES)
            await self._heartbeat_connection.publish(subject, payload)
            if self._heartbeat_process is None:
                self._heartbeat_process = HeartbeatProcess(self._invite.encode(), subject, self._timeout)
        if self._heartbeat_process is not None:
            self._heartbeat_process.update(payload)


def _check_size(what: str, payload: bytes, limit: int) -> None:
    if len(payload) > limit:
        raise RunError(f"{what} has {len(payload)} bytes; the limit is {limit}")
