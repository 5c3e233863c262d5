"""Batched UDP I/O. With Linux's UDP_SEGMENT and UDP_GRO, a batch traverses the kernel once."""

from __future__ import annotations

import errno
import socket
import struct
from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from geartrain.common.os_features import IS_LINUX

Address = tuple[str, int]

_UDP_SEGMENT = 103
_UDP_GRO = 104
# limits of one offloaded send
_MAX_SEGMENTS = 64
_MAX_GSO_BYTES = 65_535
_HEADER_BYTES = 42
_INT32_STRUCT = struct.Struct("=i")
_RETRY_ERRNOS = frozenset({errno.EAGAIN, errno.EINTR, errno.ENOBUFS})


def enable_udp_offload(sock: socket.socket) -> bool:
    """Try to enable UDP segmentation and receive offload on `sock`, and return whether it worked."""
    if not IS_LINUX:
        return False
    try:
        sock.getsockopt(socket.IPPROTO_UDP, _UDP_SEGMENT)
        sock.setsockopt(socket.IPPROTO_UDP, _UDP_GRO, 1)
    except OSError:
        return False
    return True


class PacketSocket:
    """Sends and receives batches of packets. Without the kernel's offload, each packet takes a system call.

    Args:
        sock: A non-blocking UDP socket.
        addresses: Destination addresses, indexed by target.
        gso_size: Bytes that the interfaces accept unsegmented. Larger sends would be split before queueing for the
            link.
    """

    def __init__(self, sock: socket.socket, addresses: Sequence[Address], gso_size: int) -> None:
        self._sock = sock
        self._addresses = list(addresses)
        self._gso_size = gso_size if enable_udp_offload(sock) else 0
        self._coalesced = np.empty(_MAX_GSO_BYTES, np.uint8)

    def send(self, target: int, packets: NDArray[np.uint8]) -> int:
        """Send each row of `packets` to address number `target`, and return how many were accepted."""
        packets = np.ascontiguousarray(packets)
        packet_size = packets.shape[1]
        address = self._addresses[target]
        per_call = max(1, min(_MAX_SEGMENTS, (min(self._gso_size, _MAX_GSO_BYTES) - _HEADER_BYTES) // packet_size))
        ancillary = [(socket.IPPROTO_UDP, _UDP_SEGMENT, struct.pack("=H", packet_size))]
        for begin in range(0, len(packets), per_call):
            batch = packets[begin : begin + per_call]
            try:
                self._sock.sendmsg([batch.data], ancillary if len(batch) > 1 else [], 0, address)
            except OSError as error:
                if error.errno in _RETRY_ERRNOS:
                    return begin
                raise
        return len(packets)

    def receive(self, buffer: NDArray[np.uint8], lengths: NDArray[np.uint32]) -> int:
        """Receive the waiting packets into the rows of `buffer`, store their `lengths` and return their count."""
        num_received = 0
        coalesced = self._coalesced
        while len(buffer) - num_received >= _MAX_SEGMENTS:  # one call may return that many
            try:
                size, ancillary, *_ = self._sock.recvmsg_into([coalesced.data], socket.CMSG_SPACE(_INT32_STRUCT.size))
            except OSError as error:
                if error.errno in _RETRY_ERRNOS:
                    break
                raise
            packet_size = next(
                (_INT32_STRUCT.unpack(data[:4])[0] for _, kind, data in ancillary if kind == _UDP_GRO), size
            )
            num_full, rest = divmod(size, packet_size)
            buffer[num_received : num_received + num_full, :packet_size] = coalesced[: num_full * packet_size].reshape(
                num_full, packet_size
            )
            lengths[num_received : num_received + num_full] = packet_size
            num_received += num_full
            if rest:
                buffer[num_received, :rest] = coalesced[size - rest : size]
                lengths[num_received] = rest
                num_received += 1
        return num_received
