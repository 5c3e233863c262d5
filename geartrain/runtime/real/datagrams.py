"""UDP datagrams between processes on one node or in an emulated cluster's namespaces.

Each endpoint binds its own port on gloo's interface and publishes it in the run's store. Socket buffers are as large as
the kernel allows, and packets that overflow them are lost. Senders block under backpressure and drop what cannot be
sent within `_SEND_TIMEOUT`.

In Python, one packet costs about as much as sixteen. A receiver therefore waits up to `_MAX_COALESCE_DELAY` for more
packets if the recent arrival rate justifies it, like interrupt coalescing in a NIC.
"""

from __future__ import annotations

import json
import os
import select
import socket
import time
from contextlib import suppress
from typing import Any

import numpy as np

from geartrain.common.os_features import IS_LINUX, has_netlink, require_posix
from geartrain.core.datagrams import Packets
from geartrain.runtime.launch.loopback import LOOPBACK_INTERFACE, ipv4_interfaces
from geartrain.runtime.launch.rank_log_recorder import RankLogRecorder
from geartrain.runtime.real.recorded_datagrams import RecordedDatagrams
from geartrain.runtime.real.udp import PacketSocket

_SOCKET_BUFFER_BYTES = 32 << 20  # bytes asked for; chosen: jumbo packets of 32 workers, 64 each
_FORCE_BUFFER_SIZE_OPTIONS = {
    socket.SO_RCVBUF: 33,
    socket.SO_SNDBUF: 32,
}  # SO_RCVBUFFORCE, SO_SNDBUFFORCE: beyond the system's limit
_KERNEL_BYTES_PER_PACKET = (
    512  # bytes that the kernel counts for a packet besides; it rounds its memory up to a power of two, too
)
# seconds; chosen
_SEND_TIMEOUT = 1.0
_RETRY_DELAY = 1e-4
_IP_UDP_HEADER_BYTES = 28
_BUFFERED_PACKETS = 512  # the most that one `receive` returns; chosen
_MAX_COALESCE_DELAY = 2e-3  # seconds; chosen


class RealDatagrams(RecordedDatagrams):
    """`DatagramEndpoint` implementation over a UDP socket.

    Args:
        name: Endpoint name, the same on all ranks.
        store: Prefixed store for exchanging addresses.
        recorder: This rank's recorder.
        rank, world_size: see `Context`.
        size: bytes of the longest packet.
    """

    reliable = False

    def __init__(self, name: str, store: Any, recorder: RankLogRecorder, rank: int, world_size: int, size: int) -> None:
        require_posix("a strategy that sends datagrams")
        super().__init__(name, recorder, rank)
        self._sock = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        self._sock.setblocking(False)
        interface = os.environ.get("GLOO_SOCKET_IFNAME", LOOPBACK_INTERFACE).split(",")[0]
        self._sock.bind((ipv4_interfaces()[interface], 0))
        _enlarge_socket_buffer(self._sock, socket.SO_SNDBUF)
        capacity = (
            _enlarge_socket_buffer(self._sock, socket.SO_RCVBUF) * size // (2 * (size + _KERNEL_BYTES_PER_PACKET))
        )
        store.set(str(rank), json.dumps([*self._sock.getsockname(), capacity, _max_gso_size(interface, size)]))
        endpoints = [json.loads(store.get(str(other))) for other in range(world_size)]
        self.receive_buffer_bytes = min(capacity for _, _, capacity, _ in endpoints)
        addresses = [(host, port) for host, port, *_ in endpoints]
        self._packets = PacketSocket(self._sock, addresses, min(gso_size for *_, gso_size in endpoints))
        self._buffer = np.empty((_BUFFERED_PACKETS, -(-size // 8) * 8), np.uint8)
        self._lengths = np.zeros(_BUFFERED_PACKETS, np.uint32)
        self._rate = 0.0
        self._rate_updated_at = recorder.now()
        self._readable = select.poll()
        self._writable = select.poll()
        self._readable.register(self._sock, select.POLLIN)
        self._writable.register(self._sock, select.POLLOUT)

    def _send(self, target: int, packets: Packets) -> None:
        """Send `packets`, retrying while the socket or link is full and dropping them on timeout."""
        last_progress = self._recorder.now()
        while len(packets):
            sent = self._packets.send(target, packets)
            packets = packets[sent:]
            now = self._recorder.now()
            if sent:
                last_progress = now
            elif now - last_progress > _SEND_TIMEOUT:
                return
            else:
                self._writable.poll(1000 * _SEND_TIMEOUT)
                time.sleep(_RETRY_DELAY)

    def receive(self, deadline: float | None = None, preferred_count: int = 1) -> list[Packets]:
        num_received = self._drain_socket(0)
        if not num_received:
            with self._waiting(deadline) as seconds:
                self._readable.poll(None if seconds is None else 1000 * seconds)
            num_received = self._drain_socket(0)
        if 0 < num_received < preferred_count and self._rate * _MAX_COALESCE_DELAY > 1:
            time.sleep(min(_MAX_COALESCE_DELAY, (preferred_count - num_received) / self._rate))
            num_received = self._drain_socket(num_received)
        self._update_arrival_rate(num_received)
        lengths = self._lengths[:num_received]
        widths = np.unique(lengths).tolist()
        if len(widths) == 1:
            return [self._buffer[:num_received, : widths[0]]]
        return [self._buffer[:num_received, :width][lengths == width] for width in widths]

    def _drain_socket(self, num_received: int) -> int:
        """Append all available packets to the buffer and return the new total."""
        return num_received + self._packets.receive(self._buffer[num_received:], self._lengths[num_received:])

    def _update_arrival_rate(self, num_received: int) -> None:
        """Update the moving average of packets received per second."""
        now = self._recorder.now()
        self._recorder.arrivals += num_received
        self._rate += (num_received / max(now - self._rate_updated_at, 1e-6) - self._rate) / 4
        self._rate_updated_at = now

    def close(self) -> None:
        self._sock.close()


def _max_gso_size(interface: str, size: int) -> int:
    """Return the interface's segmentation offload limit in bytes, or 0 if packets exceed its MTU."""
    if not has_netlink():
        return 0
    from pyroute2 import IPRoute

    with IPRoute() as route:
        (link,) = route.get_links(ifname=interface)
    gso_size = link.get_attr("IFLA_GSO_MAX_SIZE")
    mtu = link.get_attr("IFLA_MTU")
    return int(gso_size) if gso_size and size + _IP_UDP_HEADER_BYTES <= mtu else 0


def _enlarge_socket_buffer(sock: socket.socket, option: int) -> int:
    """Request a larger socket buffer and return its size in bytes, including kernel overhead."""
    for halvings in range(8):  # Linux caps an oversized request, but macOS rejects it.
        with suppress(OSError):
            sock.setsockopt(socket.SOL_SOCKET, option, _SOCKET_BUFFER_BYTES >> halvings)
            break
    if IS_LINUX:
        with suppress(PermissionError):
            sock.setsockopt(socket.SOL_SOCKET, _FORCE_BUFFER_SIZE_OPTIONS[option], _SOCKET_BUFFER_BYTES)
    return sock.getsockopt(socket.SOL_SOCKET, option)
