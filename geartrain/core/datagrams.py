"""Unreliable packet transport between ranks, for strategies that implement their own protocol.

Packets may be lost, duplicated or reordered, and sending never waits for delivery. They are passed in batches, as rows
of a byte array, so that protocols can be vectorized. A protocol that needs the sender's rank must put it in the packet.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from contextlib import AbstractContextManager

import numpy as np
from numpy.typing import NDArray

Packets = NDArray[np.uint8]
"""A batch of equal-length packets, of shape `(num_packets, packet_bytes)`. Each row is contiguous."""


class DatagramEndpoint(ABC):
    """One rank's endpoint for exchanging packets with any other rank.

    Attributes:
        receive_buffer_bytes: Unread bytes that any rank can buffer. Further packets may be dropped.
        reliable: Whether this transport never loses, duplicates or reorders packets.
    """

    receive_buffer_bytes: int
    reliable: bool

    @abstractmethod
    def send(self, targets: Sequence[int], packets: Packets) -> None:
        """Send a snapshot of `packets` to each global rank in `targets`."""

    @abstractmethod
    def receive(self, deadline: float | None = None, preferred_count: int = 1) -> list[Packets]:
        """Block until packets arrive and return all that are available, grouped by length.

        The arrays stay valid until the next call. Returns an empty list when `ctx.clock` reaches `deadline`, or
        earlier.

        Args:
            preferred_count: The call may wait briefly for this many packets, to amortize its overhead.
        """

    @abstractmethod
    def operation(self, kind: str, size: int, ranks: Sequence[int]) -> AbstractContextManager[None]:
        """Return a context manager that records the packets sent inside it as one operation.

        Args:
            kind: Operation name, e.g. "all_reduce".
            size: Payload size in bytes.
            ranks: Participating ranks. They must run the same operations in the same order.
        """

    def close(self) -> None:
        """Release the endpoint's resources. Packets that arrive later are dropped."""
        return
