"""Batched UDP I/O with three implementations, from fastest to most portable.

    OffloadPacketSocket   Linux UDP_SEGMENT and UDP_GRO: a batch traverses the kernel once
    MmsgPacketSocket      Linux `sendmmsg` and `recvmmsg`, which Python's socket module lacks
    PlainPacketSocket     one system call per packet

The structures of `sendmmsg` lie in numpy arrays, so that filling them in for many packets takes as long as for one.

    iovec    base 8, length 8
    mmsghdr  name 8, its length 4 (+4), iovec* 8, their number 8, control 8, its length 8, flags 4 (+4), length 4 (+4)
"""

from __future__ import annotations

import ctypes
import errno
import os
import socket
import struct
import sys
from collections.abc import Sequence
from typing import Protocol

import numpy as np
from numpy.typing import NDArray

from geartrain.common.os_features import IS_LINUX
from geartrain.engines.launch.linux_syscalls import libc

Address = tuple[str, int]

MAX_PACKETS_PER_CALL = 256
"""Packets per system call, chosen so that the call overhead is negligible."""
_UDP_SEGMENT = 103
_UDP_GRO = 104
# limits of one offloaded send
_MAX_SEGMENTS = 64
_MAX_GSO_BYTES = 65_535
_HEADER_BYTES = 42
_INT32_STRUCT = struct.Struct("=i")
_RETRY_ERRNOS = frozenset({errno.EAGAIN, errno.EINTR, errno.ENOBUFS})
_IOVEC = np.dtype([("base", np.uint64), ("length", np.uint64)])
_MMSGHDR = np.dtype(
    [
        ("name", np.uint64),
        ("name_length", np.uint32),
        ("gap_1", np.uint32),
        ("vector", np.uint64),
        ("vectors", np.uint64),
        ("control", np.uint64),
        ("control_length", np.uint64),
        ("flags", np.int32),
        ("gap_2", np.uint32),
        ("length", np.uint32),
        ("gap_3", np.uint32),
    ]
)


class PacketSocket(Protocol):
    """Non-blocking socket that sends and receives batches of packets."""

    def send(self, target: int, packets: NDArray[np.uint8]) -> int:
        """Send each row of `packets` to address number `target` and return how many were accepted."""

    def receive(self, buffer: NDArray[np.uint8], lengths: NDArray[np.uint32]) -> int:
        """Receive packets into the rows of `buffer`, store their `lengths` and return their count."""


def supports_mmsg() -> bool:
    """Return whether `sendmmsg` and `recvmmsg` are available with the expected struct layout."""
    fits = IS_LINUX and sys.byteorder == "little" and ctypes.sizeof(ctypes.c_void_p) == 8
    return fits and hasattr(libc, "sendmmsg") and hasattr(libc, "recvmmsg")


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


def make_packet_socket(sock: socket.socket, addresses: Sequence[Address], gso_size: int) -> PacketSocket:
    """Wrap a non-blocking IPv4 socket in the fastest `PacketSocket` that this system supports."""
    if enable_udp_offload(sock):
        return OffloadPacketSocket(sock, addresses, gso_size)
    return MmsgPacketSocket(sock, addresses) if supports_mmsg() else PlainPacketSocket(sock, addresses)


class OffloadPacketSocket:
    """Packet socket that lets the kernel segment and coalesce packets.

    Args:
        sock, addresses: See `PlainPacketSocket`.
        gso_size: Bytes that the interfaces accept unsegmented. Larger sends would be split before queueing for the
            link.
    """

    def __init__(self, sock: socket.socket, addresses: Sequence[Address], gso_size: int) -> None:
        self._sock = sock
        self._addresses = list(addresses)
        self._gso_size = gso_size
        self._coalesced = np.empty(_MAX_GSO_BYTES, np.uint8)

    def send(self, target: int, packets: NDArray[np.uint8]) -> int:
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
        num_received = 0
        coalesced = self._coalesced
        while len(buffer) - num_received >= _MAX_SEGMENTS:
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


class PlainPacketSocket:
    """Packet socket that makes one system call per packet.

    Args:
        sock: Non-blocking UDP socket.
        addresses: Destination addresses, indexed by target.
    """

    def __init__(self, sock: socket.socket, addresses: Sequence[Address]) -> None:
        self._sock = sock
        self._addresses = list(addresses)

    def send(self, target: int, packets: NDArray[np.uint8]) -> int:
        for number, packet in enumerate(packets):
            try:
                self._sock.sendto(packet, self._addresses[target])
            except OSError as error:
                if error.errno in _RETRY_ERRNOS:
                    return number
                raise
        return len(packets)

    def receive(self, buffer: NDArray[np.uint8], lengths: NDArray[np.uint32]) -> int:
        for number, row in enumerate(buffer):
            try:
                lengths[number] = self._sock.recv_into(row)
            except OSError as error:
                if error.errno in _RETRY_ERRNOS:
                    return number
                raise
        return len(buffer)


class MmsgPacketSocket:
    """Packet socket that moves up to `MAX_PACKETS_PER_CALL` packets per system call."""

    def __init__(self, sock: socket.socket, addresses: Sequence[Address]) -> None:
        self._sock = sock
        names = [
            struct.pack("=H", socket.AF_INET) + struct.pack("!H4s8x", p, socket.inet_aton(h)) for h, p in addresses
        ]
        self._names = np.frombuffer(b"".join(names), np.uint8).reshape(len(names), -1).copy()
        self._out = _MmsgBuffers()
        self._in = _MmsgBuffers()
        self._out.headers["name_length"] = self._names.shape[1]

    def send(self, target: int, packets: NDArray[np.uint8]) -> int:
        packets = np.ascontiguousarray(packets)
        buffers = self._out
        done = 0
        buffers.headers["name"] = self._names.ctypes.data + target * self._names.shape[1]
        while done < len(packets):
            count = buffers.set_packet_buffers(packets[done : done + MAX_PACKETS_PER_CALL])
            sent = self._check_syscall_result(libc.sendmmsg(self._sock.fileno(), buffers.pointer, count, 0))
            done += sent
            if sent < count:
                break
        return done

    def receive(self, buffer: NDArray[np.uint8], lengths: NDArray[np.uint32]) -> int:
        buffers = self._in
        count = buffers.set_packet_buffers(buffer[:MAX_PACKETS_PER_CALL])
        num_received = self._check_syscall_result(
            libc.recvmmsg(self._sock.fileno(), buffers.pointer, count, socket.MSG_DONTWAIT, None)
        )
        lengths[:num_received] = buffers.headers["length"][:num_received]
        return num_received

    def _check_syscall_result(self, result: int) -> int:
        if result >= 0:
            return result
        number = ctypes.get_errno()
        if number in _RETRY_ERRNOS:
            return 0
        raise OSError(number, os.strerror(number))


class _MmsgBuffers:
    """The `mmsghdr` and `iovec` arrays for `sendmmsg` or `recvmmsg`."""

    def __init__(self) -> None:
        self._vectors = np.zeros(MAX_PACKETS_PER_CALL, _IOVEC)
        self.headers = np.zeros(MAX_PACKETS_PER_CALL, _MMSGHDR)
        self.headers["vector"] = self._vectors.ctypes.data + _IOVEC.itemsize * np.arange(
            MAX_PACKETS_PER_CALL, dtype=np.uint64
        )
        self.headers["vectors"] = 1
        self.pointer = ctypes.c_void_p(self.headers.ctypes.data)
        self._numbers = np.arange(MAX_PACKETS_PER_CALL, dtype=np.uint64)

    def set_packet_buffers(self, rows: NDArray[np.uint8]) -> int:
        """Use each row of `rows` as one packet's buffer in the next `sendmmsg` or `recvmmsg`. Return their count."""
        count = len(rows)
        self._vectors["base"][:count] = self._numbers[:count] * rows.strides[0] + rows.ctypes.data
        self._vectors["length"][:count] = rows.shape[1]
        return count
