"""Datagrams over a pool's links, which lose none. A batch of packets travels as one message."""

from __future__ import annotations

import queue
import struct
import threading
from collections.abc import Sequence
from contextlib import suppress

import numpy as np

from geartrain.core.datagrams import Packets
from geartrain.network.channel import Channel
from geartrain.runtime.launch.rank_log_recorder import RankLogRecorder
from geartrain.runtime.real.recorded_datagrams import RecordedDatagrams

_WIDTH = struct.Struct("!Q")  # eight bytes keep the packets aligned
_MAX_BATCH_BYTES = 2**20
_MAX_QUEUED_BATCHES = 256


class ChannelDatagrams(RecordedDatagrams):
    """One rank's endpoint.

    Args:
        members: The position in `channel` of each rank of the run.
        size: The bytes of the longest packet.
    """

    reliable = True
    receive_buffer_bytes = 2**24

    def __init__(
        self, name: str, channel: Channel, members: Sequence[int], recorder: RankLogRecorder, size: int
    ) -> None:
        super().__init__(name, recorder, members.index(channel.rank))
        self._channel = channel
        self._members = members
        self._size = size
        self._arrived = queue.Queue[Packets](_MAX_QUEUED_BATCHES)
        for peer in set(members) - {channel.rank}:
            threading.Thread(target=self._listen, args=(peer,), name=name, daemon=True).start()

    def _send(self, target: int, packets: Packets) -> None:
        if target == self._rank:
            self._arrived.put(packets.copy())
            return
        width = packets.shape[1]
        count = max(1, _MAX_BATCH_BYTES // width)
        for start in range(0, len(packets), count):
            self._channel.send(self._members[target], 0, _WIDTH.pack(width) + packets[start : start + count].tobytes())

    def _listen(self, peer: int) -> None:
        with suppress(RuntimeError):  # the channel has closed
            while True:
                message = self._channel.receive(peer, 0, _WIDTH.size + max(_MAX_BATCH_BYTES, self._size)).result()
                with suppress(ValueError, struct.error):  # like any damaged packet, it is dropped
                    (width,) = _WIDTH.unpack_from(message)
                    self._arrived.put(np.frombuffer(message, np.uint8, offset=_WIDTH.size).reshape(-1, width))

    def receive(self, deadline: float | None = None, preferred_count: int = 1) -> list[Packets]:
        batches = []
        if self._arrived.empty():
            with self._waiting(deadline) as seconds, suppress(queue.Empty):
                batches.append(self._arrived.get(timeout=seconds))
        batches += [self._arrived.get() for _ in range(self._arrived.qsize())]
        self._recorder.arrivals += sum(map(len, batches))
        widths = sorted({batch.shape[1] for batch in batches})
        return [np.concatenate([batch for batch in batches if batch.shape[1] == width]) for width in widths]

    def close(self) -> None:
        self._channel.close()
