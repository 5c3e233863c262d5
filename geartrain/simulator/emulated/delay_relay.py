"""Adds link delay in user space, by relaying between tap devices, if the kernel lacks netem.

Frames are up to 64 KiB, with segmentation and checksums offloaded (`IFF_VNET_HDR`), and are forwarded unchanged. Python
therefore handles a few large frames instead of many packets. Each frame waits on a heap until a kernel timer wakes the
process. The kernel shapes bandwidth on either side.

The benchmark `emulated-links` measures the relay's throughput. On a busy host, one 2.5 Gbit/s stream used 37 % of a
core and was within 2 % of its target. At 5 Gbit/s it fell 10 % short.
"""

from __future__ import annotations

import ctypes
import fcntl
import heapq
import os
import select
import struct
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from multiprocessing.connection import Connection
from typing import Any

from geartrain.common.errors import ConfigurationError
from geartrain.runtime.launch.linux_syscalls import minimize_timer_slack

MAX_RELAY_BANDWIDTH = 3e9 / 8
"""Highest link bandwidth in bytes/s, including headers, at which packets can be delayed in user space (measured)."""

_TUNSETIFF = 0x400454CA
_TUNSETOFFLOAD = 0x400454D0
_IFF_TAP = 0x0002
_NO_PACKET_INFO = 0x1000
_VNET_HEADER = 0x4000
_TAP_OFFLOAD_FLAGS = 0x01 | 0x02 | 0x08  # checksums, TCP/IPv4 segmentation, ECN
_VNET_HEADER_BYTES = 10  # offload metadata before each frame
_ETHERTYPE_OFFSET = _VNET_HEADER_BYTES + 12
_DEST_NODE_BYTE_OFFSET = _VNET_HEADER_BYTES + 14 + 18  # the byte of an IPv4 destination that is the node
_ETHERTYPE_IPV4 = b"\x08\x00"
_MAX_FRAME_BYTES = 70_000
_MAX_FRAMES_PER_READ = 64  # frames read from one device before moving to the next (heuristic)
_MAX_FRAMES_PER_WRITE = 64


def open_tap_device(name: str) -> int:
    """Create a tap device in the current namespace. It exists while the returned descriptor is open."""
    try:
        device = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK | os.O_CLOEXEC)
    except OSError as error:
        raise ConfigurationError(
            f"the cluster has delays, this kernel has no netem, and /dev/net/tun cannot be opened: {error}\n"
            "  load sch_netem, allow this user to open /dev/net/tun, or use a cluster without delays"
        ) from error
    try:
        flags = _IFF_TAP | _NO_PACKET_INFO | _VNET_HEADER
        fcntl.ioctl(device, _TUNSETIFF, struct.pack("16sH22x", name.encode(), flags))
        fcntl.ioctl(device, _TUNSETOFFLOAD, _TAP_OFFLOAD_FLAGS)
    except OSError:
        os.close(device)
        raise
    return device


@dataclass
class OneWayDelayQueue:
    """One direction in which Ethernet frames are delayed and forwarded between two tap devices.

    Attributes:
        source, target: File descriptors of the tap devices.
        default_delay: Seconds by which to delay a frame.
        delay_by_node: Delays that override the default for these destination nodes.
    """

    source: int
    target: int
    default_delay: float = 0.0
    delay_by_node: Mapping[int, float] = field(default_factory=dict)

    def delay(self, frame: bytes) -> float:
        """Return the seconds for which to hold an Ethernet frame, which may depend on its destination node."""
        if self.delay_by_node and frame[_ETHERTYPE_OFFSET : _ETHERTYPE_OFFSET + 2] == _ETHERTYPE_IPV4:
            return self.delay_by_node.get(frame[_DEST_NODE_BYTE_OFFSET], self.default_delay)
        return self.default_delay


@dataclass
class PacketDelayStatistics:
    """Statistics of the process that delays packets: frames forwarded and dropped, lateness in seconds, and CPU use."""

    num_frames: int = 0
    total_lag: float = 0.0
    max_lag: float = 0.0
    dropped_frames: int = 0
    start_cpu_time: float = 0.0
    start_time: float = field(default_factory=time.monotonic)

    def as_json(self) -> dict[str, float]:
        """Return the packet-delay relay's statistics as a JSON-compatible dict."""
        wall = max(time.monotonic() - self.start_time, 1e-9)
        mean = self.total_lag / self.num_frames if self.num_frames else 0.0
        return {
            "frames": self.num_frames,
            "mean_lag": mean,
            "max_lag": self.max_lag,
            "lost": self.dropped_frames,
            "busy": (time.process_time() - self.start_cpu_time) / wall,
        }


class DelayRelay:
    """Event loop of the process that delays frames between tap devices.

    Args:
        directions: All forwarding directions.
        control: Accepts ("hold", [(default_delay, delay_by_node) per direction]) and ("report",), which returns and
            resets the statistics. The relay exits when the other end is closed.
    """

    def __init__(self, directions: Sequence[OneWayDelayQueue], control: Connection) -> None:
        self._control = control
        self._by_source = {direction.source: direction for direction in directions}
        self._directions = directions
        self._heap: list[tuple[float, int, int, bytes]] = []
        self._sequence = 0
        self._timer = _TimerFd()
        self._report = PacketDelayStatistics()

    def run(self) -> None:
        """Forward frames until the control connection is closed."""
        minimize_timer_slack()
        poll = select.epoll()
        for descriptor in (*self._by_source, self._control.fileno(), self._timer.descriptor):
            poll.register(descriptor, select.EPOLLIN)
        self._reset_statistics()
        while True:
            for descriptor, _ in poll.poll():
                if descriptor == self._control.fileno():
                    if not self._handle_command():
                        return
                elif descriptor in self._by_source:
                    self._read_frames(self._by_source[descriptor])
                else:
                    self._timer.clear()
            self._forward_due_frames()

    def _reset_statistics(self) -> None:
        self._report = PacketDelayStatistics(start_cpu_time=time.process_time())

    def _handle_command(self) -> bool:
        try:
            command, *rest = self._control.recv()
        except EOFError:
            return False
        if command == "hold":
            for direction, (delay, by_node) in zip(self._directions, rest[0], strict=True):
                direction.default_delay = delay
                direction.delay_by_node = by_node
        self._control.send(self._report.as_json())
        self._reset_statistics()
        return True

    def _read_frames(self, direction: OneWayDelayQueue) -> None:
        source = direction.source
        for _ in range(_MAX_FRAMES_PER_READ):
            try:
                frame = os.read(source, _MAX_FRAME_BYTES)
            except BlockingIOError:
                return
            due = time.monotonic() + direction.delay(frame)
            self._sequence += 1
            heapq.heappush(self._heap, (due, self._sequence, direction.target, frame))

    def _forward_due_frames(self) -> None:
        heap = self._heap
        report = self._report
        for _ in range(_MAX_FRAMES_PER_WRITE):
            if not heap:
                self._timer.stop()
                return
            now = time.monotonic()
            if heap[0][0] > now:
                break
            due, _, target, frame = heapq.heappop(heap)
            try:
                os.write(target, frame)
            except OSError:
                report.dropped_frames += 1
            report.num_frames += 1
            report.total_lag += now - due
            report.max_lag = max(report.max_lag, now - due)
        self._timer.set(heap[0][0]) if heap else self._timer.stop()


class _TimerFd:
    """A timerfd wrapper, needed because epoll timeouts have only millisecond resolution."""

    _monotonic = 1
    _nonblocking = 0o4000
    _absolute = 1

    def __init__(self) -> None:
        self._libc: Any = ctypes.CDLL(None, use_errno=True)
        self.descriptor: int = self._libc.timerfd_create(self._monotonic, self._nonblocking)
        if self.descriptor < 0:
            raise OSError(ctypes.get_errno(), "timerfd_create")
        self._deadline = -1.0

    def set(self, when: float) -> None:
        if when != self._deadline:
            self._deadline = when
            self._call_settime(when)

    def stop(self) -> None:
        if self._deadline >= 0:
            self._deadline = -1.0
            self._call_settime(0.0)

    def clear(self) -> None:
        self._deadline = -1.0
        try:
            os.read(self.descriptor, 8)
        except BlockingIOError:
            return

    def _call_settime(self, when: float) -> None:
        seconds = int(when)
        timer_spec = struct.pack("llll", 0, 0, seconds, int((when - seconds) * 1e9))
        self._libc.timerfd_settime(self.descriptor, self._absolute, timer_spec, None)
