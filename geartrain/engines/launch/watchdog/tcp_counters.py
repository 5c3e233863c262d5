"""Kernel byte counts of this process's TCP connections.

A transfer over a slow link can block in one call for minutes, and these counts are its only sign of progress.
"""

from __future__ import annotations

import ctypes
import os
import socket
import struct

from geartrain.common.os_features import IS_LINUX
from geartrain.engines.launch.linux_syscalls import libc

_BYTE_COUNTS_STRUCT = struct.Struct("QQ")  # tcpi_bytes_acked, tcpi_bytes_received
_TCP_INFO_COUNTS_OFFSET = 120  # of these two in struct tcp_info, since Linux 4.1
_ADDRESS_SLICE_BY_FAMILY = {socket.AF_INET: slice(4, 8), socket.AF_INET6: slice(20, 24)}
"""Slice of a `sockaddr` with the last four address bytes, which hold a plain or IPv6-mapped IPv4 address."""


def bytes_by_connection() -> dict[str, int]:
    """Return the bytes sent plus received on each TCP connection, keyed by "local>peer"."""
    byte_counts = {}
    for fd in _socket_fds():
        ends = [_socket_endpoint(fd, libc_function) for libc_function in ("getsockname", "getpeername")]
        info = ctypes.create_string_buffer(_TCP_INFO_COUNTS_OFFSET + _BYTE_COUNTS_STRUCT.size)
        size = ctypes.c_uint32(len(info))
        if None in ends or libc.getsockopt(fd, socket.IPPROTO_TCP, socket.TCP_INFO, info, ctypes.byref(size)):
            continue
        if size.value == len(info):
            byte_counts[f"{ends[0]}>{ends[1]}"] = sum(_BYTE_COUNTS_STRUCT.unpack_from(info, _TCP_INFO_COUNTS_OFFSET))
    return byte_counts


def reverse_connection_key(connection: str) -> str:
    """Return the key of the same connection as seen from its peer."""
    end, _, other = connection.partition(">")
    return f"{other}>{end}"


def shut_down_connections(connections: set[str]) -> None:
    """Shut down this process's connections with these keys, so that operations on them fail. Their files stay open."""
    for fd in _socket_fds():
        if f"{_socket_endpoint(fd, 'getsockname')}>{_socket_endpoint(fd, 'getpeername')}" in connections:
            libc.shutdown(fd, socket.SHUT_RDWR)


def _socket_fds() -> list[int]:
    fds = []
    for name in os.listdir("/proc/self/fd") if IS_LINUX else ():
        try:
            if os.readlink(f"/proc/self/fd/{name}").startswith("socket:"):
                fds.append(int(name))
        except OSError:
            continue  # closed meanwhile
    return fds


def _socket_endpoint(descriptor: int, libc_function: str) -> str | None:
    """Return an endpoint's address and port via libc, as Python's `socket` may change blocking mode."""
    data = ctypes.create_string_buffer(128)
    size = ctypes.c_uint32(len(data))
    if getattr(libc, libc_function)(descriptor, data, ctypes.byref(size)):
        return None
    family = struct.unpack_from("=H", data)[0]
    port = struct.unpack_from("!H", data, 2)[0]
    return f"{data.raw[_ADDRESS_SLICE_BY_FAMILY[family]].hex()}:{port}" if family in _ADDRESS_SLICE_BY_FAMILY else None
