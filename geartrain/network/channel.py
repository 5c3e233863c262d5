"""Reliable messages between the workers of a round, over a network that may drop frames. This module does no I/O.

Nothing here times out, because a peer that is slow looks like one that has failed. The round protocol tells them apart
by their heartbeats, and aborts the channel.
"""

from __future__ import annotations

import hashlib
import itertools
import logging
import math
import re
import threading
import time
from collections import Counter, OrderedDict
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field
from functools import partial

from geartrain.common.progress import note_progress
from geartrain.network.chunks import (
    BLOCK_BYTES,
    CONTROL_LANE,
    FRAME_OVERHEAD_BYTES,
    MAX_CHUNK_BYTES,
    MAX_LINK_CHUNK_BYTES,
    ChunkHeader,
    ChunkSender,
    FrameKind,
    OutgoingMessage,
    parse_frame,
    spread_interval,
)
from geartrain.network.invite import OWNER

logger = logging.getLogger(__name__)

MAX_EARLY_BYTES = 2**27
"""The memory for chunks that arrive before they are asked for. When it is full, their senders have to wait."""

TICK_SECONDS = 0.1

MAIN_PREFIX = "main"
"""Begins the addresses of a main node's workers. Only invites that may launch can use them."""

_MAIN_FLAG = 1
_OWNED_FLAG = 2
_OWNER_IN_ADDRESS = re.compile(r"of([0-9a-f]{16})")
_WAITING_SECONDS = 1.0
_LINGER_SECONDS = 60.0  # for which a closed channel keeps sending to a peer that accepts nothing
_IDLE_PEER_SECONDS = 600.0
_MAX_CLOSED_CHANNELS = 4096
_MAX_REASON_BYTES = 512
_ABANDONED_SECONDS = 120.0
_ABANDONED_AFTER_CHANNELS = 16

_MessageKey = tuple[bytes, int, int]  # sender, tag and number


def owned_address(name: str, machine: str) -> str:
    """Return an address that only the invite of `machine` can use, also with a suffix. Any invite can use `name`."""
    return f"{name}of{_machine_tag(machine).hex()}"


def wire_id(name: str) -> bytes:
    """Return the 16 bytes that stand for a worker's address or a channel's name in frames.

    Two flags and the tag of an `owned_address` stay readable, so that a receiver can check the right to use it.
    """
    owner = _OWNER_IN_ADDRESS.search(name)
    prefix = bytes([_MAIN_FLAG * name.startswith(MAIN_PREFIX) + _OWNED_FLAG * (owner is not None)])
    if owner is not None:
        prefix += bytes.fromhex(owner[1])
    return prefix + hashlib.blake2b(name.encode(), digest_size=16 - len(prefix)).digest()


def is_main_worker(worker: bytes) -> bool:
    """Return whether a `wire_id` stands for an address that begins with `MAIN_PREFIX`."""
    return bool(worker and worker[0] & _MAIN_FLAG)


def may_speak_as(user: str, worker: bytes) -> bool:
    """Return whether an invite may use the address with this `wire_id`. The server's machine has all invites."""
    is_owned = bool(worker and worker[0] & _OWNED_FLAG)
    return not is_owned or user == OWNER or worker[1:].startswith(_machine_tag(user))


def _machine_tag(machine: str) -> bytes:
    return hashlib.blake2b(machine.encode(), digest_size=8).digest()


class _IncomingMessage:
    """A message that has been asked for. The receiver bounds its size, so a peer cannot exhaust the memory."""

    def __init__(self, max_bytes: int, exact: bool) -> None:
        self.future = Future[memoryview]()
        self.data = memoryview(bytearray())
        self.missing_blocks = 0
        self._max_bytes = max_bytes
        self._exact = exact
        self._has_block = bytearray()

    def add(self, size: int, offset: int, payload: memoryview) -> None:
        """Store a chunk of a message of `size` bytes. Raises `ValueError` if that size is unexpected."""
        if self._exact and size != self._max_bytes:
            raise ValueError(f"expected {self._max_bytes}")
        if size > self._max_bytes:
            raise ValueError(f"expected at most {self._max_bytes}")
        if len(payload) == size and not payload.readonly:  # a direct link gives its buffer away
            self.data = payload
            self.missing_blocks = 0
            return
        if not self._has_block:
            import numpy as np  # `geartrain status` does not need it

            self.data = np.empty(size, dtype=np.uint8).data
            self.missing_blocks = math.ceil(size / BLOCK_BYTES)
            self._has_block = bytearray(self.missing_blocks)
            self._max_bytes = size
            self._exact = True
        first = offset // BLOCK_BYTES
        count = math.ceil(len(payload) / BLOCK_BYTES)
        self.data[offset : offset + len(payload)] = payload
        self.missing_blocks -= self._has_block.count(0, first, first + count)
        self._has_block[first : first + count] = b"\1" * count


@dataclass
class _EarlyChunks:
    """The chunks of one channel that nobody has asked for yet.

    Attributes:
        time: When the first one arrived.
        channels_opened: How many channels this worker had opened by then.
    """

    time: float
    channels_opened: int
    by_message: dict[_MessageKey, list[tuple[ChunkHeader, memoryview]]] = field(default_factory=dict)


@dataclass(frozen=True)
class PeerRoute:
    """How messages travel to a peer. `rate` is in bytes per second, and None until long ones have taken this route."""

    is_direct: bool
    rate: float | None


class Channel:
    """One worker's end of a channel. Messages with the same peer and tag are received in the order they were sent.

    Any thread may call its methods. Futures raise `RuntimeError` after `abort`. Their callbacks must not use a channel.

    Attributes:
        rank: This worker's position among the members.
        size: The number of members.
        nodes: The node of each member.
        error: Why the channel has failed or is closed, or None.
    """

    def __init__(self, transfers: Transfers, name: str, addresses: Sequence[str], nodes: Sequence[int]) -> None:
        self.rank = list(addresses).index(transfers.address)
        self.size = len(addresses)
        self.nodes = list(nodes)
        self.error: str | None = None
        self.is_error_local = False  # whether this worker has caused it
        self._transfers = transfers
        self._wire_id = wire_id(name)
        self._members = [wire_id(address) for address in addresses]
        self._num_sent = Counter[tuple[bytes, int]]()
        self._num_expected = Counter[tuple[bytes, int]]()
        self._incoming: dict[_MessageKey, _IncomingMessage] = {}
        self._watched: dict[_MessageKey, Future[None]] = {}
        self._outgoing: dict[Future[None], bytes] = {}  # the receiver of each unacknowledged message
        self._close_time: float | None = None

    def send(self, peer: int, tag: int, data: bytes | memoryview) -> Future[None]:
        """Start sending `data`. It must not change until the future is done: the peer has it, or has closed its end."""
        data = memoryview(data)
        future = Future[None]()
        transfers = self._transfers
        receiver = self._members[peer]
        with transfers._lock:
            if self.error is not None:
                future.set_exception(RuntimeError(self.error))
                return future
            number = self._num_sent[receiver, tag]
            self._num_sent[receiver, tag] += 1
            self._outgoing[future] = receiver
            future.add_done_callback(self._outgoing.pop)
            header = ChunkHeader(FrameKind.DATA, 0, transfers.id, self._wire_id, tag=tag, number=number, size=len(data))
            transfers._sender_to(receiver).send(OutgoingMessage(header, data, future), transfers._clock())
        return future

    def receive(self, peer: int, tag: int, max_bytes: int, *, exact: bool = False) -> Future[memoryview]:
        """Return the next message from `peer` with `tag`.

        The channel fails if the message has more than `max_bytes`, or with `exact` any other number of bytes.
        """
        message = _IncomingMessage(max_bytes, exact)
        sender = self._members[peer]
        with self._transfers._lock:
            if self.error is not None:
                message.future.set_exception(RuntimeError(self.error))
                return message.future
            key = (sender, tag, self._num_expected[sender, tag])
            self._num_expected[sender, tag] += 1
            self._incoming[key] = message
            self._watched.pop(key, None)
            for header, payload in self._transfers._take_early_chunks(self._wire_id, key):
                self._add_chunk(header, payload)
        return message.future

    def watch(self, peer: int, tag: int) -> Future[None]:
        """Return a future for the first sign of the message that `receive` would return. That call abandons it."""
        future = Future[None]()
        sender = self._members[peer]
        with self._transfers._lock:
            key = (sender, tag, self._num_expected[sender, tag])
            early = self._transfers._early.get(self._wire_id)
            if self.error is not None:
                future.set_exception(RuntimeError(self.error))
            elif early is not None and key in early.by_message:
                future.set_result(None)
            else:
                self._watched[key] = future
        return future

    def wait_for_link(self, peer: int, seconds: float) -> None:
        """Wait up to `seconds` for a direct link to `peer`, if there can be one. The first message asks for it."""
        transfers = self._transfers
        if transfers._send_direct is not None:
            with transfers._route_changed:
                transfers._route_changed.wait_for(lambda: self._members[peer] in transfers._direct_peers, seconds)

    def abort(self, reason: str, *, is_local: bool = False) -> None:
        """Fail all members' transfers at the next tick. It takes no lock, so a signal handler may call it."""
        if self.error is None:
            self.is_error_local = is_local
            self.error = reason

    def close(self) -> None:
        """Fail the pending receives. Unless the channel was aborted, what has been sent is still delivered."""
        with self._transfers._lock:
            if self.error is None:
                self.error = "the round has ended"
                self._close_time = self._transfers._clock()
            self._transfers._retire(self)

    def _add_chunk(self, header: ChunkHeader, payload: memoryview) -> None:
        key = (header.sender, header.tag, header.number)
        message = self._incoming.get(key)
        if message is None:  # it is complete, and the reply to this chunk was lost
            return
        try:
            message.add(header.size, header.offset, payload)
        except (ValueError, MemoryError) as error:
            rank = self._members.index(header.sender)
            reason = f"rank {rank} of the round sent {header.size} bytes; {error}"
            self.abort(reason, is_local=isinstance(error, MemoryError))
            return
        if message.missing_blocks == 0:
            del self._incoming[key]
            message.future.set_result(message.data)


class Transfers:
    """All channels of one worker. Its owner passes in the frames that arrive, and calls `tick` every `TICK_SECONDS`.

    Args:
        address: This worker's address.
        publish: Takes a peer's `wire_id`, a lane and a frame. It may drop the frame, and must not block or call back.
        clock: Returns the time in seconds.
        send_direct: Replaces `publish` after `change_route`. It takes the frame's header and payload separately.

    Attributes:
        early_bytes: The part of `MAX_EARLY_BYTES` that is in use.
    """

    def __init__(
        self,
        address: str,
        publish: Callable[[bytes, int, bytes], None],
        clock: Callable[[], float] = time.monotonic,
        send_direct: Callable[[bytes, int, bytes, bytes | memoryview], None] | None = None,
    ) -> None:
        self.address = address
        self.id = wire_id(address)
        self.early_bytes = 0
        self._publish = publish
        self._send_direct = send_direct
        self._direct_peers: set[bytes] = set()
        self._clock = clock
        self._lock = threading.Lock()  # also guards the channels and the senders
        self._route_changed = threading.Condition(self._lock)
        self._serials = itertools.count()
        self._senders: dict[bytes, ChunkSender] = {}
        self._channels: dict[bytes, Channel] = {}
        self._closed_channels = OrderedDict[bytes, str | None]()  # with the reason, if they were aborted
        self._channels_opened = 0
        self._early: dict[bytes, _EarlyChunks] = {}
        self._last_work_time = -math.inf
        self._last_waiting_time = clock()
        self._is_closed = False

    def open(self, name: str, addresses: Sequence[str], nodes: Sequence[int] | None = None) -> Channel:
        """Return this worker's end of a channel, without communicating. A name can be used only once.

        Args:
            nodes: The node of each address. By default, they are all different.
        """
        channel = Channel(self, name, addresses, nodes or range(len(addresses)))
        with self._lock:
            if self._is_closed:
                channel.abort("this node has disconnected")
            elif channel._wire_id in self._closed_channels or channel._wire_id in self._channels:
                channel.abort(self._closed_channels.get(channel._wire_id) or f"the channel {name} has been used before")
            else:
                self._channels[channel._wire_id] = channel
                self._channels_opened += 1
        return channel

    def peers(self) -> set[bytes]:
        """Return the other members of the open channels, and the workers to which this one has recently sent."""
        with self._lock:
            return set(self._senders).union(*(channel._members for channel in self._channels.values())) - {self.id}

    def change_route(self, peer: bytes, *, is_direct: bool) -> None:
        """Note that a direct link to `peer` has opened or closed. No message is lost."""
        with self._lock:
            if is_direct:
                self._direct_peers.add(peer)
            else:
                self._direct_peers.discard(peer)
            self._route_changed.notify_all()
            if peer in self._senders:
                self._senders[peer].change_route(self._max_chunk_bytes(peer), self._clock())

    def route_to(self, peer: bytes) -> PeerRoute | None:
        """Return how messages travel to `peer`, or None if there have been none lately."""
        with self._lock:
            return PeerRoute(peer in self._direct_peers, self._senders[peer].rate) if peer in self._senders else None

    def is_working(self) -> bool:
        """Return whether data that this worker has asked for has arrived in the last second.

        Every transfer has a receiver, so this shows the progress of all.
        """
        return self._clock() - self._last_work_time < _WAITING_SECONDS

    def is_lingering(self) -> bool:
        """Return whether a closed channel still has messages to deliver."""
        with self._lock:
            return any(channel._close_time is not None and channel._outgoing for channel in self._channels.values())

    def close(self) -> None:
        """Fail all transfers, now and in the future."""
        with self._lock:
            self._is_closed = True
            for channel in list(self._channels.values()):
                channel.abort("this node has disconnected")
                channel._close_time = None
                self._retire(channel)
            self._early.clear()
            self.early_bytes = 0
            self._senders.clear()

    def handle(self, frame: bytes, payload: memoryview | None = None) -> None:
        """Process a frame from the network; see `parse_frame`. A malformed one is dropped."""
        try:
            header, payload = parse_frame(frame, payload)
        except ValueError as error:
            logger.debug("Dropped a malformed frame: %s", error)
            return
        with self._lock:
            failure = self._closed_channels.get(header.channel)
            if header.kind == FrameKind.ABORTED:
                self._handle_abort(header, payload)
            elif failure is not None:
                self._announce_abort(header.sender, header.channel, failure)
            elif header.kind in (FrameKind.DATA, FrameKind.OFFER):
                self._reply(header, self._handle_chunk(header, payload))
            elif header.kind == FrameKind.PROBE:
                self._reply(header, FrameKind.ACCEPTED)
            elif header.kind == FrameKind.WAITING:
                times = [self._last_work_time, *(sender.last_progress for sender in self._senders.values())]
                if self._clock() - max(times) < _WAITING_SECONDS:
                    self._reply(header, FrameKind.WORKING)
            elif header.kind == FrameKind.WORKING:
                note_progress()  # waiting for a slow transfer between two other workers is not a hang
            elif header.sender in self._senders:
                self._senders[header.sender].handle_reply(header, self._clock())

    def tick(self) -> None:
        """Fail the aborted channels, look for lost chunks, and release what is no longer needed."""
        with self._lock:
            now = self._clock()
            for channel in list(self._channels.values()):
                if channel.error is not None:
                    self._retire(channel)
            active = [sender for sender in self._senders.values() if not sender.is_idle]
            for sender in active:
                sender.tick(now, len(active))
            num_peers = max((channel.size - 1 for channel in self._channels.values()), default=0)
            if now - self._last_waiting_time >= spread_interval(_WAITING_SECONDS, num_peers):
                self._last_waiting_time = now
                for channel in self._channels.values():
                    header = ChunkHeader(FrameKind.WAITING, CONTROL_LANE, self.id, channel._wire_id)
                    for peer in {key[0] for key in (*channel._incoming, *channel._watched)}:
                        self._send(peer, CONTROL_LANE, header)
                self._release_unused(now)

    def _sender_to(self, peer: bytes) -> ChunkSender:
        if peer not in self._senders:
            send = partial(self._send, peer)
            self._senders[peer] = ChunkSender(self.id, send, self._serials.__next__, self._max_chunk_bytes(peer))
        return self._senders[peer]

    def _max_chunk_bytes(self, peer: bytes) -> int:
        return MAX_LINK_CHUNK_BYTES if peer in self._direct_peers else MAX_CHUNK_BYTES

    def _send(self, peer: bytes, lane: int, header: ChunkHeader, payload: bytes | memoryview = b"") -> None:
        if self._send_direct is not None and peer in self._direct_peers:
            self._send_direct(peer, lane, header.pack(), payload)
        else:
            self._publish(peer, lane, header.pack(payload))

    def _reply(self, header: ChunkHeader, kind: FrameKind) -> None:
        self._send(header.sender, CONTROL_LANE, ChunkHeader(kind, header.lane, self.id, serial=header.serial))

    def _announce_abort(self, peer: bytes, channel_id: bytes, reason: str) -> None:
        header = ChunkHeader(FrameKind.ABORTED, CONTROL_LANE, self.id, channel_id)
        self._send(peer, CONTROL_LANE, header, reason.encode(errors="replace")[:_MAX_REASON_BYTES])

    def _handle_abort(self, header: ChunkHeader, payload: memoryview) -> None:
        channel = self._channels.get(header.channel)
        if channel is not None and header.sender not in channel._members:
            return
        reason = bytes(payload[:_MAX_REASON_BYTES]).decode(errors="replace")
        self._mark_closed(header.channel, reason)
        if channel is not None:
            channel.abort(reason)
            channel._close_time = None
            self._retire(channel)

    def _handle_chunk(self, header: ChunkHeader, payload: memoryview) -> FrameKind:
        """Store a chunk, or consider an offer. Return the reply."""
        if header.channel in self._closed_channels:
            return FrameKind.CLOSED
        channel = self._channels.get(header.channel)
        if channel is not None and header.number < channel._num_expected[header.sender, header.tag]:
            if header.kind == FrameKind.DATA:
                channel._add_chunk(header, payload)
                self._last_work_time = self._clock()
                note_progress()
            return FrameKind.ACCEPTED
        key = (header.sender, header.tag, header.number)
        if channel is not None and key in channel._watched:
            channel._watched.pop(key).set_result(None)
        if header.kind == FrameKind.OFFER:
            has_room = self.early_bytes < MAX_EARLY_BYTES // 2
            return FrameKind.ACCEPTED if has_room else FrameKind.DEFERRED
        cost = _early_cost(payload)
        if self.early_bytes + cost > MAX_EARLY_BYTES:
            return FrameKind.DEFERRED
        self.early_bytes += cost
        early = self._early.setdefault(header.channel, _EarlyChunks(self._clock(), self._channels_opened))
        early.by_message.setdefault(key, []).append((header, payload))
        return FrameKind.ACCEPTED

    def _take_early_chunks(self, channel_id: bytes, key: _MessageKey) -> list[tuple[ChunkHeader, memoryview]]:
        if channel_id not in self._early:
            return []
        chunks = self._early[channel_id].by_message.pop(key, [])
        self.early_bytes -= sum(_early_cost(payload) for _, payload in chunks)
        return chunks

    def _retire(self, channel: Channel) -> None:
        """Fail the transfers of a channel that was aborted or closed, and forget it once it has none left."""
        if self._channels.get(channel._wire_id) is not channel:
            return
        if channel._wire_id not in self._closed_channels:
            failure = channel.error if channel._close_time is None else None
            self._mark_closed(channel._wire_id, failure)
            for peer in channel._members:
                if failure is not None and peer != self.id:
                    self._announce_abort(peer, channel._wire_id, failure)
        while channel._incoming:
            _, message = channel._incoming.popitem()
            message.future.set_exception(RuntimeError(channel.error))
        while channel._watched:
            channel._watched.popitem()[1].set_exception(RuntimeError(channel.error))
        for future, peer in list(channel._outgoing.items()):
            if channel._close_time is not None:
                last_progress = max(channel._close_time, self._senders[peer].last_progress)
                if self._clock() - last_progress < _LINGER_SECONDS:
                    continue
            future.set_exception(RuntimeError(channel.error))
        if not channel._outgoing:
            del self._channels[channel._wire_id]

    def _mark_closed(self, channel_id: bytes, failure: str | None) -> None:
        self._closed_channels[channel_id] = failure
        if len(self._closed_channels) > _MAX_CLOSED_CHANNELS:
            self._closed_channels.popitem(last=False)
        if channel_id in self._early:
            for key in list(self._early[channel_id].by_message):
                self._take_early_chunks(channel_id, key)
            del self._early[channel_id]

    def _release_unused(self, now: float) -> None:
        for peer, sender in list(self._senders.items()):
            if sender.is_idle and now - sender.last_send > _IDLE_PEER_SECONDS:
                del self._senders[peer]
        # A round can fail before this worker opens its channel. Age alone does not show that: the worker may be slow.
        for channel_id, early in list(self._early.items()):
            is_overtaken = self._channels_opened - early.channels_opened > _ABANDONED_AFTER_CHANNELS
            if channel_id not in self._channels and is_overtaken and now - early.time > _ABANDONED_SECONDS:
                self._mark_closed(channel_id, "a member never opened the channel")


def _early_cost(payload: memoryview) -> int:
    """Return the bytes that an early chunk occupies, including the objects that hold it."""
    return len(payload) + 4 * FRAME_OVERHEAD_BYTES
