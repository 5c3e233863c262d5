"""Unix sockets between the workers of one node. They need neither the server nor encryption."""

from __future__ import annotations

import asyncio
import logging
import os
import stat
import struct
import tempfile
from collections.abc import Iterable
from contextlib import closing, suppress
from pathlib import Path

from geartrain.network.channel import TICK_SECONDS, Transfers, wire_id
from geartrain.network.chunks import FRAME_OVERHEAD_BYTES, MAX_BYTES_IN_FLIGHT, MAX_CHUNK_BYTES
from geartrain.network.connection import EventLoopThread

logger = logging.getLogger(__name__)

_MAX_FRAME_BYTES = MAX_CHUNK_BYTES + FRAME_OVERHEAD_BYTES
_LENGTH = struct.Struct("!I")


class Siblings:
    """One worker's sockets, which `thread` serves. `pool` tells its workers from those of other pools."""

    def __init__(self, transfers: Transfers, thread: EventLoopThread, pool: str) -> None:
        self._transfers = transfers
        self._thread = thread
        self._pool = pool
        self._writers: dict[bytes, asyncio.StreamWriter | None] = {}

    def __contains__(self, worker: bytes) -> bool:
        return worker in self._writers

    def add(self, addresses: Iterable[str]) -> None:
        """Connect to these workers of the same node, provided that they run on this machine."""
        for peer in map(wire_id, addresses):
            if not self._writers:
                self._thread.spawn(self._accept())
            if peer not in self._writers:
                self._writers[peer] = None
                self._thread.spawn(self._connect(peer))

    def send(self, peer: bytes, frame: bytes) -> bool:
        """Send a frame, or drop it if too many are queued. Return False if `peer` is not connected."""
        writer = self._writers.get(peer)
        if writer is None or writer.is_closing():
            return False
        if writer.transport.get_write_buffer_size() < 2 * MAX_BYTES_IN_FLIGHT:
            writer.write(_LENGTH.pack(len(frame)) + frame)
        return True

    def _socket_path(self, worker: bytes) -> Path:
        """Return where a worker listens. Raises `OSError` unless only this user has access to the folder."""
        folder = Path(tempfile.gettempdir(), f"geartrain-sockets-{os.getuid()}")
        folder.mkdir(mode=0o700, exist_ok=True)
        status = folder.lstat()
        if status.st_uid != os.getuid() or not stat.S_ISDIR(status.st_mode) or status.st_mode & 0o077:
            raise PermissionError(f"other users have access to {folder}")
        # The whole path may have only about 100 characters.
        return folder / wire_id(f"{self._pool} {worker.hex()}").hex()[:16]

    async def _accept(self) -> None:
        try:
            path = self._socket_path(self._transfers.id)
            server = await asyncio.start_unix_server(self._read, path, limit=_MAX_FRAME_BYTES)
        except OSError as error:
            logger.warning("This node's workers communicate through the server (%s). Set another TMPDIR.", error)
            return
        try:
            await asyncio.Event().wait()
        finally:
            server.close()
            path.unlink(missing_ok=True)

    async def _read(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        # Some versions of asyncio log an error if this task ends as cancelled.
        with closing(writer), suppress(OSError, EOFError, asyncio.CancelledError):
            while True:
                (size,) = _LENGTH.unpack(await reader.readexactly(_LENGTH.size))
                if size > _MAX_FRAME_BYTES:
                    return
                self._transfers.handle(await reader.readexactly(size))

    async def _connect(self, peer: bytes) -> None:
        """Frames may overtake each other when their route changes. That only causes some to be sent twice."""
        while True:
            with suppress(OSError):
                reader, writer = await asyncio.open_unix_connection(self._socket_path(peer))
                self._writers[peer] = writer
                try:
                    await reader.read(1)  # returns when the peer closes the socket
                finally:
                    writer.transport.abort()
            await asyncio.sleep(TICK_SECONDS)
