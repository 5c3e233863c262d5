"""Reads the kernel's NIC and CPU counters, cheaply enough to do so at every step."""

from __future__ import annotations

import os
import time
from typing import NamedTuple


class NicTraffic(NamedTuple):
    """Bytes and packets sent and received. An offloaded segment counts its headers only once."""

    sent: int
    sent_packets: int
    received: int
    received_packets: int


class CpuUsageCounter:
    """Measures host CPU utilization. Near 100%, timings reflect the host and not the network."""

    def __init__(self) -> None:
        self._start_time, self._start_ticks = time.monotonic(), _read_cpu_ticks()

    def read(self) -> tuple[float, float]:
        """Return the seconds since creation and the mean utilization of all cores in that time."""
        (busy, total), (busy_before, total_before) = _read_cpu_ticks(), self._start_ticks
        return time.monotonic() - self._start_time, (busy - busy_before) / max(total - total_before, 1)


def _read_cpu_ticks() -> tuple[int, int]:
    """Return (busy, total) CPU ticks since boot, summed over all cores."""
    with open("/proc/stat", encoding="ascii") as file:
        numbers = [int(text) for text in file.readline().split()[1:9]]
    idle = numbers[3] + numbers[4]
    return sum(numbers) - idle, sum(numbers)


class NicCounter:
    """Reads the counters of one NIC in this process's network namespace, in about 20 us.

    Args:
        interface: Name of the network interface.
    """

    def __init__(self, interface: str) -> None:
        self._name = f"{interface}:".encode()
        self._file = os.open("/proc/thread-self/net/dev", os.O_RDONLY | os.O_CLOEXEC)

    def read(self) -> NicTraffic:
        """Return the traffic since the interface was created."""
        for line in os.pread(self._file, 65_536, 0).split(b"\n"):
            name, *numbers = line.split() or [b""]
            if name == self._name:
                received, received_packets, sent, sent_packets = (int(numbers[column]) for column in (0, 1, 8, 9))
                return NicTraffic(sent, sent_packets, received, received_packets)
        raise LookupError(f"there is no network device {self._name.decode()!r}")
