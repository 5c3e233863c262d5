"""Worker side of SwitchML: streams a tensor through the switch's summation buffers (slots), with retransmission.

    packets 0 .. min(s, P) - 1 at once                 P chunks; at most s packets are in flight
    on the result of packet j:   keep it;  send packet j + s      the result proves that all workers have used the slot
    on a timeout:                send the same packet again
    on a duplicate result:       ignore it

A chunk's exponent is sent one window ahead, so that all workers know E in time:

    w = min(s, P)
    packet j, of P + w:   the exponent of chunk j  (j < P),  the integers of chunk j - w  (j >= w; else none)
    packet j + w needs the result of packet j, too

Sequence numbers, and thus slots and versions, continue from one tensor to the next.

Paper: SwitchML, algorithm 4, recalled; the authors' code agrees, also on the extra batch of w packets.

The retransmission timeout is adaptive, and shared by all packets that a worker has in flight.

    r        the longest round trip in a batch of results, ignoring retransmitted packets (Karn's rule)
    srtt    += (r - srtt) / 8,   rttvar += (|r - srtt| - rttvar) / 4
    timeout  = max(min_timeout, srtt + 4 * rttvar),   doubled on each expiry, up to max_timeout

The backoff lasts until a packet is answered without retransmission. A round trip includes waiting for the slowest
worker and, on a busy host, for all queued packets. Without backoff or Karn's rule, needless retransmissions flood the
switch (measured: six packets for one).

Source: the estimate is TCP's (RFC 6298); the doubling is in SwitchML's code, too, after 100 timeouts.
"""

from __future__ import annotations

import math

import numpy as np

from geartrain.papers.switchml.protocol.packets import (
    EXPONENT_HEADER_INDEX,
    HEADER_WORDS,
    WORKER_HEADER_INDEX,
    Indices,
    PacketRows,
    first_occurrences,
    select_rows,
    sequence_numbers,
)
from geartrain.papers.switchml.protocol.quantization import NO_EXPONENT, BlockFloatingPoint, PacketPayloadArray


class RetransmissionTimer:
    """Estimates the retransmission timeout from round-trip times, with exponential backoff.

    Args:
        min_timeout: Lower bound and initial value, in seconds.
        max_timeout: Upper bound in seconds.
    """

    def __init__(self, min_timeout: float, max_timeout: float) -> None:
        self._min_timeout = min_timeout
        self._max_timeout = max(min_timeout, max_timeout)
        self._srtt: float | None = None
        self._rttvar = 0.0
        self._backoff = 1.0

    @property
    def timeout(self) -> float:
        """Seconds after which a packet without an answer is sent again."""
        estimate = 0.0
        if self._srtt is not None:
            estimate = self._srtt + 4 * self._rttvar
        return min(max(estimate, self._min_timeout) * self._backoff, self._max_timeout)

    def record_round_trip(self, seconds: float) -> None:
        """Update the estimate with the longest round trip among packets that were sent only once."""
        self._backoff = 1.0
        if self._srtt is None:
            self._srtt = seconds
            self._rttvar = seconds / 2
            return
        self._rttvar += (abs(seconds - self._srtt) - self._rttvar) / 4
        self._srtt += (seconds - self._srtt) / 8

    def back_off(self) -> None:
        """Double the timeout after it has expired."""
        if self.timeout < self._max_timeout:
            self._backoff *= 2


def num_header_only_packets(num_chunks: int, slots: int) -> int:
    """Return how many packets carry only a scaling exponent, ahead of a tensor's `num_chunks` data packets."""
    return min(slots, num_chunks)


def packets_per_burst(num_chunks: int, burst: int) -> int:
    """Return how many packets to send at once: at most an eighth of a tensor, so that sends and replies overlap."""
    return max(1, min(burst, math.ceil(num_chunks / 8)))


class SlidingWindowSender:
    """Streams one worker's tensor to the aggregating switch with a sliding window, and collects the sums.

    Args:
        worker: This worker's rank.
        chunks: The padded tensor, of shape `(num_chunks, k)`. It is overwritten with the sums, which are discarded if
            it is read-only.
        quantizer: Converts chunks to integers and back.
        slots: Window size s.
        first: First sequence number, which is the packet count of all earlier tensors.
        timer: The worker's retransmission timer, shared by all tensors.
    """

    def __init__(
        self,
        worker: int,
        chunks: PacketPayloadArray,
        quantizer: BlockFloatingPoint,
        slots: int,
        first: int,
        timer: RetransmissionTimer,
    ) -> None:
        self._worker = worker
        self._chunks = chunks
        self._quantizer = quantizer
        self._slots = slots
        self._first_sequence = first
        self._timer = timer
        self._num_chunks = len(chunks)
        self._num_header_only = num_header_only_packets(len(chunks), slots)
        self.num_packets = len(chunks) + self._num_header_only
        self._remaining = self.num_packets
        self._global_exponents = np.full(len(chunks), NO_EXPONENT, np.int32)
        self._issued = np.zeros(self.num_packets, np.bool_)
        self._received = np.zeros(self.num_packets, np.bool_)
        # Per slot: the packet in flight, its send time, and whether it was retransmitted.
        self._in_flight = np.empty((slots, HEADER_WORDS + chunks.shape[1]), np.int32)
        self._header_only = np.zeros(slots, np.bool_)
        self._sent_at = np.full(slots, math.inf)
        self._retransmitted = np.zeros(slots, np.bool_)

    @property
    def done(self) -> bool:
        """Whether the switch has returned the sums for all packets of the tensor."""
        return self._remaining == 0

    @property
    def deadline(self) -> float:
        """The time at which the oldest packet in flight times out."""
        return float(self._sent_at.min()) + self._timer.timeout

    def start(self, now: float) -> list[PacketRows]:
        """Return the first window of packets to send."""
        # Data must wait for the results of the exponents, even if there are free slots.
        return self._send(np.arange(self._num_header_only), now)

    def on_packets(self, rows: PacketRows, now: float) -> list[PacketRows]:
        """Store the sums in equally long reply packets from the switch, and return the packets to send next."""
        # Drop the duplicates that retransmissions cause: within this batch, of earlier tensors, and of this one.
        unique = first_occurrences(sequence_numbers(rows))
        if unique is not None:
            rows = rows[unique]
        index = sequence_numbers(rows) - self._first_sequence
        is_new = (index >= 0) & (index < self.num_packets)
        is_new[is_new] = ~self._received[index[is_new]]
        if not is_new.all():
            index = index[is_new]
            rows = rows[is_new]
        if len(index) == 0:
            return []

        self._acknowledge(index, now)
        has_exponent = index < self._num_chunks
        self._global_exponents[index[has_exponent]] = rows[has_exponent, EXPONENT_HEADER_INDEX]
        has_sums = rows.shape[1] > HEADER_WORDS
        if has_sums and self._chunks.flags.writeable:
            chunk = index - self._num_header_only
            exponents = self._global_exponents[chunk]  # The header already belongs to a later chunk.
            self._chunks[chunk] = self._quantizer.dequantize(rows[:, HEADER_WORDS:], exponents)
        return self._send(self._next_sendable_packets(index), now)

    def on_timeout(self, now: float) -> list[PacketRows]:
        """Return the timed-out packets for retransmission."""
        expired = np.flatnonzero(self._sent_at + self._timer.timeout <= now)
        if not len(expired):
            return []
        self._timer.back_off()
        self._sent_at[expired] = now
        self._retransmitted[expired] = True
        return self._outgoing_packets(expired)

    def _acknowledge(self, index: Indices, now: float) -> None:
        slot = (self._first_sequence + index) % self._slots
        # Karn's rule: the answer to a retransmitted packet could belong to either copy, so its time is unknown.
        sent_once = ~self._retransmitted[slot]
        if sent_once.any():
            self._timer.record_round_trip(float(now - self._sent_at[slot[sent_once]].min()))
        self._sent_at[slot] = math.inf
        self._received[index] = True
        self._remaining -= len(index)

    def _next_sendable_packets(self, index: Indices) -> Indices:
        """Return the packets that may be sent now that the results for `index` have arrived."""
        # Packet j needs the result of packet j - s, which frees its slot, and that of packet j - w, with its exponent.
        distances = [self._slots]
        candidates = index + self._slots
        if self._num_header_only < self._slots:
            distances.append(self._num_header_only)
            candidates = np.unique(np.concatenate([candidates, index + self._num_header_only]))
        candidates = candidates[candidates < self.num_packets]

        is_sendable = ~self._issued[candidates]
        for distance in distances:
            has_no_predecessor = candidates < distance
            is_sendable &= has_no_predecessor | self._received[np.maximum(candidates - distance, 0)]
        return candidates[is_sendable]

    def _send(self, index: Indices, now: float) -> list[PacketRows]:
        """Build and return the packets with the numbers in `index`, and mark them as awaiting the switch's reply."""
        if len(index) == 0:
            return []
        self._issued[index] = True
        slot = (self._first_sequence + index) % self._slots
        self._sent_at[slot] = now
        self._retransmitted[slot] = False
        self._header_only[slot] = index < self._num_header_only

        rows = np.empty((len(index), self._in_flight.shape[1]), np.int32)
        sequence_numbers(rows)[:] = self._first_sequence + index
        rows[:, WORKER_HEADER_INDEX] = self._worker
        rows[:, EXPONENT_HEADER_INDEX] = NO_EXPONENT

        # `index` is ascending, so the packets with an exponent are a prefix, and those with data are a suffix.
        exponents_end = int(np.searchsorted(index, self._num_chunks))
        local_exponents = self._quantizer.scale_exponents(select_rows(self._chunks, index[:exponents_end]))
        rows[:exponents_end, EXPONENT_HEADER_INDEX] = local_exponents
        data_begin = int(np.searchsorted(index, self._num_header_only))
        chunk = index[data_begin:] - self._num_header_only
        if len(chunk):
            exponents = self._global_exponents[chunk]
            rows[data_begin:, HEADER_WORDS:] = self._quantizer.quantize(select_rows(self._chunks, chunk), exponents)

        self._in_flight[slot] = rows  # Kept for retransmission.
        headers = rows[:data_begin, :HEADER_WORDS]
        return [batch for batch in (headers, rows[data_begin:]) if len(batch)]

    def _outgoing_packets(self, slot: Indices) -> list[PacketRows]:
        header_only = self._header_only[slot]
        headers = self._in_flight[slot[header_only], :HEADER_WORDS]
        full_packets = self._in_flight[slot[~header_only]]
        return [batch for batch in (headers, full_packets) if len(batch)]
