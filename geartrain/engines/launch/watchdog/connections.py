"""How many bytes each TCP connection of this process has moved, as the kernel counts them.

A transfer over a slow wire is one call that lasts for minutes. That its bytes arrive is the only sign of its health.
"""

from __future__ import annotations

import ctypes
import os
import socket
import struct

_libc = ctypes.CDLL(None, use_errno=True)
_BYTES = struct.Struct("QQ")  # tcpi_bytes_acked, tcpi_bytes_received
_OFFSET = 120  # of these two in struct tcp_info, since Linux 4.1
_FAMILIES = {socket.AF_INET: slice(4, 8), socket.AF_INET6: slice(20, 24)}
"""Where the last four bytes of the address are: all of an IPv4 address, also of one that is written as IPv6."""


def moved() -> dict[str, int]:
    """Connection, as "end>other end" -> bytes that it has sent and received."""
    found = {}
    for name in _descriptors():
        ends = [_end(name, which) for which in ("getsockname", "getpeername")]
        info = ctypes.create_string_buffer(_OFFSET + _BYTES.size)
        size = ctypes.c_uint32(len(info))
        if None in ends or _libc.getsockopt(name, socket.IPPROTO_TCP, socket.TCP_INFO, info, ctypes.byref(size)):
            continue
        if size.value == len(info):
            found[f"{ends[0]}>{ends[1]}"] = sum(_BYTES.unpack_from(info, _OFFSET))
    return found


def reverse(connection: str) -> str:
    """The same connection as its other end names it."""
    end, _, other = connection.partition(">")
    return f"{other}>{end}"


def _descriptors() -> list[int]:
    found = []
    for name in os.listdir("/proc/self/fd") if os.path.isdir("/proc/self/fd") else ():
        try:
            if os.readlink(f"/proc/self/fd/{name}").startswith("socket:"):
                found.append(int(name))
        except OSError:
            continue  # closed meanwhile
    return found


def _end(descriptor: int, which: str) -> str | None:
    """Address and port of one end, as text. Not by Python's `socket`, which may change how the connection blocks."""
    data = ctypes.create_string_buffer(128)
    size = ctypes.c_uint32(len(data))
    if getattr(_libc, which)(descriptor, data, ctypes.byref(size)):
        return None
    family, port = struct.unpack_from("=H", data)[0], struct.unpack_from("!H", data, 2)[0]
    return f"{data.raw[_FAMILIES[family]].hex()}:{port}" if family in _FAMILIES else None
