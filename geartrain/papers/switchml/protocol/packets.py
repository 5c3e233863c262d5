"""Memory layout of a SwitchML packet: a header of four 32-bit words, then the int32 values to be summed.

    word 0, 1   sequence   64-bit packet number since the start of the run; determines slot and version
    word 2      worker     the sender, or in a result the worker being answered
    word 3      exponent   of a chunk, see `geartrain.papers.switchml.protocol.quantization`

    slot = sequence mod s,   version = (sequence div s) mod 2

A slot's version starts at 0 and flips each time the slot is reused, also across tensors. Packets are the rows of an
array. A packet that carries only an exponent is just a header. Words are in the host's byte order.
"""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray

from geartrain.core.datagrams import Packets

PacketRows = NDArray[np.int32]
"""Packets as an array of shape `(num_packets, HEADER_WORDS)` or `(num_packets, HEADER_WORDS + k)`."""
Indices = NDArray[np.int64]

HEADER_WORDS = 4
HEADER_BYTES = 4 * HEADER_WORDS
WORKER_HEADER_INDEX = 2
EXPONENT_HEADER_INDEX = 3


def sequence_numbers(rows: PacketRows) -> Indices:
    """Return a writable view of the packets' sequence numbers."""
    column: Indices = rows[:, :2].view(np.int64)[:, 0]
    return column


def slots_of_sequence_numbers(sequence: Indices, slots: int) -> tuple[Indices, Indices]:
    """Return the index of the switch buffer that sums each packet, and which of the two buffer pools it is in."""
    phase, slot = np.divmod(sequence, slots)
    return slot, phase & 1


def bytes_to_packet_rows(packets: Packets) -> PacketRows:
    """View received bytes as int32 packet rows."""
    return packets.view(np.int32)


def to_bytes(rows: PacketRows) -> Packets:
    """View packet rows as bytes for sending."""
    return np.ascontiguousarray(rows).view(np.uint8)


def select_rows(array: NDArray[Any], index: Indices) -> NDArray[Any]:
    """Return `array[index]` for ascending indices, as a view if they are consecutive."""
    if len(index) and index[-1] - index[0] + 1 == len(index):
        return array[index[0] : index[-1] + 1]
    return array[index]


def first_occurrences(sequence: Indices) -> Indices | None:
    """Return the indices that sort and deduplicate packet sequence numbers, keeping first occurrences.

    Returns None if the numbers are already strictly ascending.
    """
    is_ascending = len(sequence) < 2 or (sequence[1:] > sequence[:-1]).all()
    if is_ascending:
        return None
    _, indices = np.unique(sequence, return_index=True)
    return indices
