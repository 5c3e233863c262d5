"""Collects a machine's network interfaces, software versions and devices."""

from __future__ import annotations

import os
import platform
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

import torch

from geartrain import __version__
from geartrain.engines.launch.hosts import LaunchTopology, find_peer_interface, ipv4_interfaces

INTERFACE_ENV_VAR = "GLOO_SOCKET_IFNAME"


@dataclass(frozen=True, kw_only=True)
class MachineInfo:
    """The configuration of a machine, as seen by its first process.

    Attributes:
        name: Hostname.
        interfaces: IPv4 address of each interface that has one.
        default: The interface that routes to the other machines, or "" if there is none.
        asked: The interface named in GLOO_SOCKET_IFNAME, or "".
        rates: Reported speed of each interface in bits/s, where known.
        ports: First and last ephemeral port.
        versions: Versions of the software that must match on all machines.
        devices: Names of the visible CUDA devices.
        ahead: Seconds by which its clock is ahead of the first machine's.
    """

    name: str
    interfaces: Mapping[str, str]
    default: str
    asked: str
    rates: Mapping[str, float]
    ports: tuple[int, int]
    versions: Mapping[str, str]
    devices: tuple[str, ...]
    ahead: float = 0.0

    @property
    def gloo_interface(self) -> str:
        """The interface on which gloo listens."""
        return self.asked if self.asked in self.interfaces else self.default

    @property
    def address(self) -> str:
        """The IPv4 address of the interface on which gloo listens."""
        return self.interfaces.get(self.gloo_interface, "127.0.0.1")


def inspect_machine(launch_info: LaunchTopology, requested: str) -> MachineInfo:
    """Describe this machine. `requested` is the user's GLOO_SOCKET_IFNAME, before any default is set."""
    addresses = ipv4_interfaces()
    default = (find_peer_interface(launch_info) if launch_info.num_machines > 1 else "lo") or ""
    return MachineInfo(
        name=launch_info.host_infos[launch_info.env.rank].name,
        interfaces=addresses,
        default=default,
        asked=requested,
        rates={name: speed for name in addresses if (speed := _link_speed(name))},
        ports=_ephemeral_ports(),
        versions=_versions(),
        devices=tuple(torch.cuda.get_device_name(index) for index in range(torch.cuda.device_count())),
    )


def _versions() -> dict[str, str]:
    versions = {"geartrain": __version__, "torch": torch.__version__, "Python": platform.python_version()}
    if torch.cuda.is_available():
        versions["NCCL"] = ".".join(map(str, torch.cuda.nccl.version()))
    return versions


def _link_speed(interface: str) -> float:
    """Return an interface's speed in bits/s, or 0 if unknown, as for many virtual interfaces."""
    try:
        return max(0.0, 1e6 * int(Path("/sys/class/net", interface, "speed").read_text()))
    except (OSError, ValueError):
        return 0.0


def _ephemeral_ports() -> tuple[int, int]:
    try:
        first, last = map(int, Path("/proc/sys/net/ipv4/ip_local_port_range").read_text().split())
    except (OSError, ValueError):
        return 1024, 65535
    return first, last


def requested_interface() -> str:
    """Return the first interface in GLOO_SOCKET_IFNAME, or ""."""
    return os.environ.get(INTERFACE_ENV_VAR, "").split(",")[0]
