"""The wire format of transfers between workers, and the flow control toward one peer.

NATS delivers a message at most once, and disconnects a subscriber that falls behind. So a message travels as chunks
that the receiver acknowledges, and a window bounds the bytes in flight. Direct links carry the same frames, so a
message survives a change of its route.

A worker has several connections, its lanes, because packet loss limits the throughput of each TCP stream. Frames on one
lane arrive in order, and so do all replies. A reply therefore proves that every earlier frame on the same lane is lost,
unless it has been answered. Finding losses needs no timeout, which a slow link would exceed.
"""

from __future__ import annotations

import math
import struct
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass, field
from enum import IntEnum
from typing import NamedTuple

from geartrain.common.progress import note_progress

CONTROL_LANE = 0
"""Carries replies and short messages, so that they do not wait behind large chunks."""

NUM_LANES = 9
BLOCK_BYTES = 2**13  # fits in the initial congestion window, to which an idle TCP connection returns
"""A chunk consists of whole blocks, except at the end of its message."""

MAX_CHUNK_BYTES = 2**19  # half of the default `max_payload` of a NATS server
MAX_LINK_CHUNK_BYTES = 2**22  # on a direct link
MAX_BYTES_IN_FLIGHT = 2**24  # for all peers together; fills 1 Gbit/s at a round-trip time of 130 ms
FRAME_OVERHEAD_BYTES = 512  # counted for each chunk, so that limits on bytes also limit the number of empty chunks

MAX_REDUNDANT_BYTES = 2**15
"""What an all-reduce may send in addition, to save its second phase."""

_SHORT_BYTES = 2**12
_MIN_WINDOW_BYTES = 2**16
_INITIAL_WINDOW_BYTES = 2**18
_CHUNKS_PER_WINDOW = 32
_QUEUE_SECONDS = 0.4  # the window shrinks if chunks wait longer than this in queues
_CHUNK_SECONDS = 0.02  # a message is not cut into chunks that take less time than this
_TIMED_BYTES = 2**18  # the time of a shorter message is mostly latency
_RATE_SECONDS = 4.0  # older measurements fade
_PROBE_SECONDS = 0.5
_FIRST_PROBE_SECONDS = 0.1  # a worker's first frames are often lost, because it or its peer is still connecting
_PEERS_PER_INTERVAL = 3
_STALL_SECONDS = 10.0

_HEADER = struct.Struct("!BB16s16sQqQQQ")


class FrameKind(IntEnum):
    """What a frame means."""

    DATA = 1  # a chunk
    OFFER = 2  # asks whether a message that was deferred is wanted now
    PROBE = 3  # asks only for a reply
    ACCEPTED = 4  # the usual reply
    DEFERRED = 5  # the reply if nobody has asked for the message yet, and there is no room for it
    WAITING = 6  # the sender expects a message on this channel
    WORKING = 7  # answers WAITING: the sender is moving data, perhaps to another peer
    CLOSED = 8  # the reply if the receiver has closed the channel
    ABORTED = 9  # the channel has failed; the payload gives the reason


class ChunkHeader(NamedTuple):
    """The start of every frame.

    Attributes:
        lane: The lane of this frame, or of the one that it replies to.
        sender: Identifies the worker.
        channel: Identifies the channel.
        serial: Counts the frames for one peer. A reply repeats it.
        number: Counts the messages with the same channel, sender, receiver and tag.
        size: The bytes of the whole message.
        offset: The position of the chunk in the message.
    """

    kind: int
    lane: int
    sender: bytes
    channel: bytes = b""
    serial: int = 0
    tag: int = 0
    number: int = 0
    size: int = 0
    offset: int = 0

    def pack(self, payload: bytes | memoryview = b"") -> bytes:
        """Return the frame."""
        return _HEADER.pack(*self) + payload


def frame_sender(frame: bytes) -> bytes:
    """Return the `ChunkHeader.sender` that a frame claims, or nothing if it is too short."""
    return bytes(_HEADER.unpack_from(frame)[2]) if len(frame) >= _HEADER.size else b""


def parse_frame(frame: bytes, payload: memoryview | None = None) -> tuple[ChunkHeader, memoryview]:
    """Return a frame's header and payload. Raises `ValueError` if it is malformed or oversized.

    A direct link delivers the `payload` apart from the rest of the frame.
    """
    limit = MAX_CHUNK_BYTES if payload is None else MAX_LINK_CHUNK_BYTES
    if payload is None:
        payload = memoryview(frame)[_HEADER.size :]
    if len(frame) < _HEADER.size or len(payload) > limit:
        raise ValueError(f"a frame cannot have {len(frame)} bytes, with a payload of {len(payload)}")
    header = ChunkHeader(*_HEADER.unpack_from(frame))
    if header.lane >= NUM_LANES:
        raise ValueError(f"there is no lane {header.lane}")
    if FrameKind(header.kind) == FrameKind.DATA:
        end = header.offset + len(payload)
        if header.offset % BLOCK_BYTES or end > header.size or (end < header.size and end % BLOCK_BYTES):
            raise ValueError(f"bytes {header.offset} to {end} of {header.size} are not a chunk")
    return header, payload


def spread_interval(seconds: float, num_peers: int) -> float:
    """Return the interval for a periodic frame to each peer, such that a worker's total rate is bounded.

    At a fixed interval, such frames grow with the square of the job's size. They would delay the replies of a busy
    server, which causes even more of them.
    """
    return seconds * max(1.0, num_peers / _PEERS_PER_INTERVAL)


@dataclass(eq=False)
class OutgoingMessage:
    """A message that is being sent. Completing its future from outside withdraws it.

    Attributes:
        unsent: The ranges of bytes that were never sent, or must be sent again.
        is_deferred: Whether the receiver has no room for it yet.
    """

    header: ChunkHeader
    data: memoryview
    future: Future[None]
    unsent: deque[range] = field(default_factory=deque)
    acknowledged_bytes: int = 0
    is_deferred: bool = False


@dataclass
class _SentChunk:
    """A chunk that awaits its reply, or an offer if `span` is None."""

    serial: int
    time: float
    message: OutgoingMessage
    span: range | None

    @property
    def cost(self) -> int:
        return FRAME_OVERHEAD_BYTES + len(self.span or ())


@dataclass
class _SendLane:
    """What is in flight to one peer on one lane.

    Attributes:
        silent_since: The time of the last reply, or of the first chunk after an idle period.
        probe_seconds: The silence after which it gets its next probe. It doubles up to `_PROBE_SECONDS`.
        is_stalled: Whether it has been silent for so long that it only gets probes.
    """

    chunks: deque[_SentChunk] = field(default_factory=deque)
    bytes_in_flight: int = 0
    silent_since: float = 0.0
    probe_time: float = 0.0
    probe_seconds: float = _FIRST_PROBE_SECONDS
    is_stalled: bool = False


@dataclass
class _RateMeter:
    """The bytes per second at which chunks have recently arrived, while any were on their way."""

    num_bytes: float = 0.0
    seconds: float = 0.0
    last_arrival: float = -math.inf

    def add(self, chunk: _SentChunk, now: float) -> None:
        if self.seconds > _RATE_SECONDS:
            self.num_bytes /= 2
            self.seconds /= 2
        self.num_bytes += chunk.cost
        self.seconds += now - max(chunk.time, self.last_arrival)
        self.last_arrival = now

    @property
    def rate(self) -> float | None:
        return self.num_bytes / self.seconds if self.num_bytes >= _TIMED_BYTES and self.seconds else None


class ChunkSender:
    """Sends messages to one peer, and repeats the chunks that get lost.

    Args:
        sender: Identifies this worker.
        send: Takes a lane, a header and a payload, and sends that frame to the peer or drops it.
        next_serial: Returns increasing numbers.

    Attributes:
        last_send: The time at which the last message was queued.
        last_progress: The time at which a chunk was last accepted.
    """

    def __init__(
        self,
        sender: bytes,
        send: Callable[[int, ChunkHeader, bytes | memoryview], None],
        next_serial: Callable[[], int],
        max_chunk_bytes: int,
    ) -> None:
        self._max_chunk_bytes = max_chunk_bytes
        self._max_window = MAX_BYTES_IN_FLIGHT
        self.last_send = -math.inf
        self.last_progress = -math.inf
        self._sender = sender
        self._send = send
        self._next_serial = next_serial
        self._lanes = [_SendLane() for _ in range(NUM_LANES)]
        self._bulk_lanes = deque(range(CONTROL_LANE + 1, NUM_LANES))
        self._bulk_lanes.rotate(next_serial())  # so that single chunks for different peers use different lanes
        self._queues: dict[bytes, deque[OutgoingMessage]] = {}  # by channel
        self._deferred: list[OutgoingMessage] = []
        self._window = _INITIAL_WINDOW_BYTES
        self._bytes_in_flight = 0
        self._min_round_trip = math.inf
        self._meter = _RateMeter()
        self._bulk_meter = _RateMeter()  # also has shorter messages, so latency lowers its rate

    @property
    def rate(self) -> float | None:
        """The bytes per second at which long messages travel on the present route, if any have."""
        return self._meter.rate

    @property
    def is_idle(self) -> bool:
        """Whether nothing is queued or in flight."""
        return not (self._queues or self._deferred or self._bytes_in_flight)

    def send(self, message: OutgoingMessage, now: float) -> None:
        """Start sending `message`. Its future completes when all of it is acknowledged."""
        self.last_send = now
        message.unsent.append(range(len(message.data)))
        self._queue_of(message).append(message)
        self._fill_window(now)

    def change_route(self, max_chunk_bytes: int, now: float) -> None:
        """Forget what was measured, and repeat what is in flight: it may be lost, or be overtaken."""
        self._max_chunk_bytes = max_chunk_bytes
        self._window = _INITIAL_WINDOW_BYTES
        self._min_round_trip = math.inf
        self._meter = _RateMeter()
        self._bulk_meter = _RateMeter()
        for lane in self._lanes:
            lane.is_stalled = False
            while lane.chunks:
                self._repeat(self._pop_chunk(lane))
        self._fill_window(now)

    def handle_reply(self, reply: ChunkHeader, now: float) -> None:
        """Process an ACCEPTED, DEFERRED or CLOSED frame."""
        lane = self._lanes[reply.lane]
        lane.silent_since = now
        lane.is_stalled = False
        while lane.chunks and lane.chunks[0].serial <= reply.serial:
            chunk = self._pop_chunk(lane)
            if chunk.serial < reply.serial:
                self._repeat(chunk)
            elif reply.kind == FrameKind.ACCEPTED:
                self._accept(chunk, now)
            elif reply.kind == FrameKind.CLOSED:
                if not chunk.message.future.done():
                    chunk.message.future.set_result(None)
            else:
                if not chunk.message.is_deferred:
                    chunk.message.is_deferred = True
                    self._deferred.append(chunk.message)
                self._repeat(chunk)
        self._fill_window(now)

    def tick(self, now: float, num_peers: int) -> None:
        """Probe the silent lanes, and offer the deferred messages again. Call it several times a second.

        Args:
            num_peers: The number of peers to which this worker is sending.
        """
        self._max_window = MAX_BYTES_IN_FLIGHT // num_peers
        for index, lane in enumerate(self._lanes):
            if lane.chunks and now - lane.silent_since > _STALL_SECONDS:
                # One side may be unable to open this connection, while its others work.
                lane.is_stalled = True
                self._window = _MIN_WINDOW_BYTES
                while lane.chunks:
                    self._repeat(self._pop_chunk(lane))
            probe_seconds = spread_interval(lane.probe_seconds, num_peers)
            if (lane.chunks or lane.is_stalled) and now - max(lane.silent_since, lane.probe_time) > probe_seconds:
                lane.probe_time = now
                lane.probe_seconds = min(2 * lane.probe_seconds, _PROBE_SECONDS)
                probe = ChunkHeader(FrameKind.PROBE, index, self._sender, serial=self._next_serial())
                self._send(index, probe, b"")
        deferred = self._deferred
        self._deferred = []
        for message in deferred:
            if not message.future.done():
                self._transmit(CONTROL_LANE, message, None, now)
        self._fill_window(now)

    def _queue_of(self, message: OutgoingMessage) -> deque[OutgoingMessage]:
        return self._queues.setdefault(message.header.channel, deque())

    def _pop_chunk(self, lane: _SendLane) -> _SentChunk:
        chunk = lane.chunks.popleft()
        lane.bytes_in_flight -= chunk.cost
        self._bytes_in_flight -= chunk.cost
        return chunk

    def _repeat(self, chunk: _SentChunk) -> None:
        if chunk.span is None:
            self._deferred.append(chunk.message)
        else:
            chunk.message.unsent.appendleft(chunk.span)
            self._queue_of(chunk.message).appendleft(chunk.message)

    def _accept(self, chunk: _SentChunk, now: float) -> None:
        message = chunk.message
        if chunk.span is None:
            message.is_deferred = False
            self._queue_of(message).append(message)
            return
        if len(message.data) >= _TIMED_BYTES:
            self._meter.add(chunk, now)
        if len(message.data) > _SHORT_BYTES:
            self._bulk_meter.add(chunk, now)
        round_trip = now - chunk.time
        self._min_round_trip = min(self._min_round_trip, round_trip)
        if round_trip > 2 * self._min_round_trip + _QUEUE_SECONDS:
            self._window -= chunk.cost // 2
        elif self._queues:  # otherwise the window is not the limit, and nothing shows that a larger one is safe
            self._window += chunk.cost
        self._window = max(_MIN_WINDOW_BYTES, min(self._window, self._max_window))

        message.acknowledged_bytes += len(chunk.span)
        if message.future.done():
            return
        self.last_progress = now
        note_progress()
        if message.acknowledged_bytes == len(message.data):
            message.future.set_result(None)

    def _fill_window(self, now: float) -> None:
        while self._queues and self._bytes_in_flight < self._window:
            channel, queue = next(iter(self._queues.items()))
            message = queue[0]
            if message.unsent and not message.is_deferred and not message.future.done():
                lane = self._choose_lane(message)
                if lane is None:
                    return
                self._transmit(lane, message, self._cut_chunk(message), now)
            else:
                queue.popleft()
            # Channels take turns, so that a snapshot does not hold up a round.
            del self._queues[channel]
            if queue:
                self._queues[channel] = queue

    def _choose_lane(self, message: OutgoingMessage) -> int | None:
        if len(message.data) <= _SHORT_BYTES:
            return CONTROL_LANE
        self._bulk_lanes.rotate()
        usable = [index for index in self._bulk_lanes if not self._lanes[index].is_stalled]
        return min(usable, key=lambda index: self._lanes[index].bytes_in_flight, default=None)

    def _cut_chunk(self, message: OutgoingMessage) -> range:
        """Large chunks cost less CPU time. Small ones spread evenly over the lanes, and show progress on slow links."""
        blocks_per_lane = math.ceil(len(message.data) / BLOCK_BYTES / len(self._bulk_lanes))
        size = blocks_per_lane * BLOCK_BYTES
        # A message that fits in the window leaves at once, so a fast lane could not take over chunks from a slow one.
        if len(message.data) > self._window:
            size = min(size, self._window // _CHUNKS_PER_WINDOW)
        if len(message.data) <= (self._bulk_meter.rate or 0) * _CHUNK_SECONDS:
            size = len(message.data) + BLOCK_BYTES
        size = min(max(size, int((self.rate or 0) * _CHUNK_SECONDS)), self._max_chunk_bytes)
        size = max(1, size // BLOCK_BYTES) * BLOCK_BYTES
        span = message.unsent.popleft()
        if len(span) > size:
            message.unsent.appendleft(span[size:])
        return span[:size]

    def _transmit(self, index: int, message: OutgoingMessage, span: range | None, now: float) -> None:
        chunk = _SentChunk(self._next_serial(), now, message, span)
        lane = self._lanes[index]
        if not lane.chunks:
            lane.silent_since = now
        lane.chunks.append(chunk)
        lane.bytes_in_flight += chunk.cost
        self._bytes_in_flight += chunk.cost
        if span is None:
            self._send(index, message.header._replace(kind=FrameKind.OFFER, lane=index, serial=chunk.serial), b"")
        else:
            header = message.header._replace(lane=index, serial=chunk.serial, offset=span.start)
            self._send(index, header, message.data[span.start : span.stop])
