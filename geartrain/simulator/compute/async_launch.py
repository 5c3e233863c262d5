"""Timing of asynchronous execution: the host launches kernels, and the device runs them in order.

    host   += launch.host
    device  = max(device, host) + launch.device            a launch that blocks: host = device

`geartrain.simulator.graph.scheduler` adds communication streams and several ranks.

Source: the end-to-end algorithm of Lin et al., Towards Universal Performance Modeling (arXiv 2404.12674). Its gap of 1
us between kernels and 5 us per kernel are omitted, because the measured kernel times include them.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple


class KernelLaunch(NamedTuple):
    """The host and device time of one kernel launch.

    Attributes:
        host: Seconds on the host before the kernel can start.
        device: Seconds on the device.
        blocking: Whether the host waits for the device to finish.
    """

    host: float
    device: float
    blocking: bool = False


@dataclass
class HostAndDeviceClocks:
    """The current times of a host and its device stream, in seconds."""

    host: float = 0.0
    device: float = 0.0

    def advance_by_kernel(self, launch: KernelLaunch, slowdown: float = 1.0) -> None:
        """Advance the clocks by one kernel, which starts once it is launched and the device is free."""
        self.host += launch.host * slowdown
        self.device = max(self.device, self.host) + launch.device * slowdown
        if launch.blocking:
            self.host = self.device
