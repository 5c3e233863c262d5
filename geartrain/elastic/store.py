"""The job's record in JetStream's key-value store, and a local copy that follows it."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable
from contextlib import suppress

from nats.aio.msg import Msg
from nats.js.api import Header, RePublish
from nats.js.errors import BucketNotFoundError, KeyNotFoundError
from nats.js.kv import KeyValue

from geartrain.elastic.connection import NETWORK_ERRORS, job_subject
from geartrain.elastic.invite import Invite, ServerConnection
from geartrain.elastic.transport import StoreEntry

logger = logging.getLogger(__name__)

MAX_RECORD_BYTES = 2**19
REQUEST_SECONDS = 3.0

_KEY = "record"
_CLUSTER_REPLICAS = 3
_POLL_SECONDS = 2.0
_RETRY_SECONDS = 0.5
_WARNING_SECONDS = 20.0  # longer than the election of a cluster's leader


class RecordStore:
    """Keeps `entry` up to date. Its methods must be called on one event loop.

    The server republishes each write on `subject`. Unlike a watch, that needs no state on the server that could be
    lost with it. Such a message may be dropped, so the record is also polled.

    Args:
        on_change: Called when `entry` has changed.

    Attributes:
        entry: The newest known entry, or None while the store cannot be read.
        error: Why the last read failed, or None.
    """

    def __init__(self, invite: Invite, on_change: Callable[[], None]) -> None:
        self.subject = job_subject(invite, "record")
        self.entry: StoreEntry | None = None
        self.error: str | None = None
        self._bucket_name = f"geartrain-{invite.job}"
        self._key_subject = f"$KV.{self._bucket_name}.{_KEY}"
        self._on_change = on_change
        self._connection: ServerConnection | None = None
        self._bucket: KeyValue | None = None
        self._newest = StoreEntry(None, 0)  # unlike `entry`, it outlives a disconnect
        self._must_read = asyncio.Event()

    def set_connection(self, connection: ServerConnection | None) -> None:
        """Use a new connection, which must be subscribed to `subject`."""
        self._connection = connection
        self._bucket = None
        self.entry = None
        self._must_read.set()
        self._on_change()

    def handle_update(self, message: Msg) -> None:
        """Process a message on `subject`."""
        revision = (message.headers or {}).get("Nats-Sequence", "")
        if revision.isdecimal() and len(revision) < 20 and len(message.data) <= MAX_RECORD_BYTES:
            self._note_write(StoreEntry(message.data or None, int(revision)))

    async def compare_and_set(self, value: bytes, expected: StoreEntry) -> bool:
        """Replace `expected` with `value`. Return False after a conflict, or if the outcome is unknown."""
        if self._connection is None or self.entry != expected:
            return False
        headers = {Header.EXPECTED_LAST_SUBJECT_SEQUENCE.value: str(expected.revision)}
        if self._connection.is_clustered and expected.revision > 0:
            # A cluster of nats-server 2.9.10 lets all concurrent calls of `KeyValue.update` succeed. The condition on
            # the whole stream is atomic, and means the same because the bucket has only one key.
            headers[Header.EXPECTED_LAST_SEQUENCE.value] = str(expected.revision)
        jetstream = self._connection.jetstream(timeout=REQUEST_SECONDS)
        try:
            reply = await jetstream.publish(self._key_subject, value, headers=headers)
        except (*NETWORK_ERRORS, ValueError):
            if self.entry == expected:  # usually the winner's write has already arrived
                self._must_read.set()
            return False
        self._note_write(StoreEntry(value, reply.seq))
        return True

    async def run(self) -> None:
        """Poll the store until this task is cancelled."""
        last_success = time.monotonic()
        has_warned = False
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(_POLL_SECONDS if self.entry is not None else _RETRY_SECONDS):
                    await self._must_read.wait()
            self._must_read.clear()
            try:
                if self._connection is not None:
                    await self._refresh(self._connection)
                self.error = None
                last_success = time.monotonic()
            except (*NETWORK_ERRORS, ValueError) as error:
                self.entry = None
                self.error = (
                    f"the server's key-value store is unavailable: {error}\n"
                    f"  it needs JetStream with free disk space, and in a cluster at least {_CLUSTER_REPLICAS} servers"
                )
                if not has_warned and time.monotonic() - last_success > _WARNING_SECONDS:
                    logger.warning("Waiting, because %s", self.error)
                    has_warned = True

    def _note_write(self, entry: StoreEntry) -> None:
        if entry.revision > self._newest.revision:
            self._set_entry(entry)
        elif entry != self._newest:  # it has been overtaken, or the store has lost writes
            self._must_read.set()

    def _set_entry(self, entry: StoreEntry) -> None:
        self._newest = entry
        if self._bucket is not None and entry != self.entry:
            self.entry = entry
            self._on_change()

    async def _refresh(self, connection: ServerConnection) -> None:
        known = self._newest
        entry = await self._read(connection)
        if entry.revision < known.revision:
            # Either the store has lost writes, or a cluster's new leader has not applied them yet.
            self.entry = None
            await asyncio.sleep(_RETRY_SECONDS)
            known = self._newest
            entry = await self._read(connection)
        if self._newest is not known and self._newest.revision > entry.revision:
            entry = self._newest  # it was written during the read
        if connection is self._connection:
            self._set_entry(entry)

    async def _read(self, connection: ServerConnection) -> StoreEntry:
        bucket = self._bucket
        if bucket is None:
            bucket = await self._open_bucket(connection)
        try:
            stored = await bucket.get(_KEY)
            entry = StoreEntry(stored.value, stored.revision or 0)
        except KeyNotFoundError as error:
            if self._bucket is not None:  # nats-py raises the same error if the whole bucket is gone
                bucket = await self._open_bucket(connection)
            # A key that was deleted still has a revision.
            entry = StoreEntry(None, 0 if error.entry is None else error.entry.revision)
        if connection is self._connection:
            self._bucket = bucket
        return entry

    async def _open_bucket(self, connection: ServerConnection) -> KeyValue:
        jetstream = connection.jetstream(timeout=REQUEST_SECONDS)
        with suppress(BucketNotFoundError):
            return await jetstream.key_value(self._bucket_name)
        return await jetstream.create_key_value(
            bucket=self._bucket_name,
            replicas=_CLUSTER_REPLICAS if connection.is_clustered else 1,
            direct=False,  # only the leader may answer reads, since a replica can lag
            republish=RePublish(src=self._key_subject, dest=self.subject),
        )
