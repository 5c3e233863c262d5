"""Reads the kernel's NIC and CPU counters, cheaply enough to do so at every step."""

from __future__ import annotations

import os
import time
from typing import NamedTuple

import psutil


class NicTraffic(NamedTuple):
    """Bytes and packets sent and received. An offloaded segment counts its headers only once."""

    sent: int
    sent_packets: int
    received: int
    received_packets: int


class CpuUsage(NamedTuple):
    """Use of the machine's cores, by all processes, during an interval.

    Attributes:
        seconds: Length of the interval.
        busy: Fraction of the cores' time that was not idle. Near 1, timings reflect the machine and not the network.
        steal: Fraction of the cores' time in which a virtual machine waited for its hypervisor. It is part of `busy`.
    """

    seconds: float
    busy: float
    steal: float


class CpuUsageCounter:
    """Measures the use of the machine's cores from its creation on."""

    def __init__(self) -> None:
        self._start_time = time.monotonic()
        self._start_cpu_times = _read_cpu_times()

    def read(self) -> CpuUsage:
        """Return the usage so far."""
        busy, steal, total = (now - start for now, start in zip(_read_cpu_times(), self._start_cpu_times, strict=True))
        total = max(total, 0.01)
        return CpuUsage(time.monotonic() - self._start_time, busy / total, steal / total)


def _read_cpu_times() -> tuple[float, float, float]:
    """Return (busy, steal, total) CPU seconds since boot, summed over all cores."""
    times = psutil.cpu_times()
    total = sum(times) - times.guest - times.guest_nice  # Guest time is part of user time.
    return total - times.idle - times.iowait, times.steal, total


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
