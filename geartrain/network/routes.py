"""Carries the frames of a worker's transfers: through the server, or by Unix socket within its node."""

from __future__ import annotations

import asyncio
import logging
import os
import stat
import struct
import tempfile
from collections import deque
from collections.abc import Iterable
from contextlib import closing, suppress
from pathlib import Path

from nats.aio.msg import Msg

from geartrain.network.channel import TICK_SECONDS, Transfers, is_main_worker, may_speak_as, wire_id
from geartrain.network.chunks import FRAME_OVERHEAD_BYTES, MAX_BYTES_IN_FLIGHT, MAX_CHUNK_BYTES, NUM_LANES, frame_sender
from geartrain.network.connection import EventLoopThread, PersistentConnection, subject
from geartrain.network.invite import Invite

logger = logging.getLogger(__name__)

MAX_FRAME_BYTES = MAX_CHUNK_BYTES + FRAME_OVERHEAD_BYTES

_PATIENCE_SECONDS = 15.0  # a ping can wait behind chunks
_LENGTH = struct.Struct("!I")


class Lanes:
    """Connects `transfers` to the network, on a thread of its own."""

    def __init__(self, invite: Invite, address: str) -> None:
        self.transfers = Transfers(address, self._publish)
        self.thread = EventLoopThread("elastic transfers")
        self.connections: list[PersistentConnection] = []
        self._invite = invite
        self._outbox = deque[tuple[bytes, int, bytes]]()
        self._has_frames = asyncio.Event()
        self._is_sending = False
        self._siblings: dict[bytes, asyncio.StreamWriter | None] = {}
        for lane in range(NUM_LANES):
            subscriptions = {subject("*", "*", self.transfers.id.hex(), lane): self._handle}
            connection = PersistentConnection(invite, f"{address} lane {lane}", subscriptions, _PATIENCE_SECONDS)
            self.connections.append(connection)
            self.thread.spawn(connection.run())
        self.thread.spawn(self._send_frames())
        self.thread.spawn(self._tick())

    def add_siblings(self, addresses: Iterable[str]) -> None:
        """Reach these workers of the same node without the server, provided that they run on this machine."""
        for peer in map(wire_id, addresses):
            if not self._siblings:
                self.thread.spawn(self._accept_siblings())
            if peer not in self._siblings:
                self._siblings[peer] = None
                self.thread.spawn(self._connect_to_sibling(peer))

    def _handle(self, message: Msg) -> None:
        _, user, kind, *_ = message.subject.split(".")
        sender = frame_sender(message.data)
        if kind == _subject_kind(sender) and may_speak_as(user, sender):
            self.transfers.handle(message.data)

    def _publish(self, peer: bytes, lane: int, frame: bytes) -> None:
        self._outbox.append((peer, lane, frame))
        if not self._is_sending:  # waking the thread costs a system call
            self._is_sending = True
            self.thread.call(self._has_frames.set)

    async def _send_frames(self) -> None:
        while True:
            await self._has_frames.wait()
            self._has_frames.clear()
            self._is_sending = False
            while self._outbox:
                peer, lane, frame = self._outbox.popleft()
                writer = self._siblings.get(peer)
                if writer is None or writer.is_closing():
                    name = subject(self._invite.user, _subject_kind(self.transfers.id), peer.hex(), lane)
                    await self.connections[lane].publish(name, frame)
                elif writer.transport.get_write_buffer_size() < 2 * MAX_BYTES_IN_FLIGHT:
                    writer.write(_LENGTH.pack(len(frame)) + frame)

    async def _tick(self) -> None:
        try:
            while True:
                await asyncio.sleep(TICK_SECONDS)
                self.transfers.tick()
        finally:
            self.transfers.close()  # without ticks, not even an abort would end a wait

    def _socket_path(self, worker: bytes) -> Path:
        """Return where a worker listens. Raises `OSError` unless only this user has access to the folder."""
        folder = Path(tempfile.gettempdir(), f"geartrain-sockets-{os.getuid()}")
        folder.mkdir(mode=0o700, exist_ok=True)
        status = folder.lstat()
        if status.st_uid != os.getuid() or not stat.S_ISDIR(status.st_mode) or status.st_mode & 0o077:
            raise PermissionError(f"other users have access to {folder}")
        # The whole path may have only about 100 characters.
        return folder / wire_id(f"{self._invite.fingerprint} {worker.hex()}").hex()[:16]

    async def _accept_siblings(self) -> None:
        try:
            path = self._socket_path(self.transfers.id)
            server = await asyncio.start_unix_server(self._read_from_sibling, path, limit=MAX_FRAME_BYTES)
        except OSError as error:
            logger.warning("This node's workers communicate through the server (%s). Set another TMPDIR.", error)
            return
        try:
            await asyncio.Event().wait()
        finally:
            server.close()
            path.unlink(missing_ok=True)

    async def _read_from_sibling(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        # Some versions of asyncio log an error if this task ends as cancelled.
        with closing(writer), suppress(OSError, EOFError, asyncio.CancelledError):
            while True:
                (size,) = _LENGTH.unpack(await reader.readexactly(_LENGTH.size))
                if size > MAX_FRAME_BYTES:
                    return
                self.transfers.handle(await reader.readexactly(size))

    async def _connect_to_sibling(self, peer: bytes) -> None:
        """Frames may overtake each other when their route changes. That only causes some to be sent twice."""
        while True:
            with suppress(OSError):
                reader, writer = await asyncio.open_unix_connection(self._socket_path(peer))
                self._siblings[peer] = writer
                try:
                    await reader.read(1)  # returns when the peer closes the socket
                finally:
                    writer.transport.abort()
            await asyncio.sleep(TICK_SECONDS)


def _subject_kind(sender: bytes) -> str:
    """Frames of a main node, such as the state for a joining node, count only where others cannot publish."""
    return "main" if is_main_worker(sender) else "chunks"
