"""Collects a machine's network interfaces, software versions and devices."""

from __future__ import annotations

import os
import platform
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

import psutil
import torch

from geartrain import __version__
from geartrain.runtime.launch.loopback import LOOPBACK_INTERFACE, ipv4_interfaces
from geartrain.runtime.launch.node_discovery import LaunchTopology, find_peer_interface

INTERFACE_ENV_VAR = "GLOO_SOCKET_IFNAME"


@dataclass(frozen=True, kw_only=True)
class MachineInfo:
    """The configuration of a machine, as seen by its first process.

    Attributes:
        name: Hostname.
        interfaces: IPv4 address of each interface that has one.
        default: The interface that routes to the other machines, or "" if there is none.
        requested_interface: The interface named in GLOO_SOCKET_IFNAME, or "".
        link_bandwidths: Reported speed of each interface in bytes/s, where known.
        ports: First and last ephemeral port.
        versions: Versions of the software that must match on all machines.
        devices: Names of the visible CUDA devices.
        clock_offset: Seconds by which its clock is ahead of the first machine's.
    """

    name: str
    interfaces: Mapping[str, str]
    default: str
    requested_interface: str
    link_bandwidths: Mapping[str, float]
    ports: tuple[int, int]
    versions: Mapping[str, str]
    devices: tuple[str, ...]
    clock_offset: float = 0.0

    @property
    def gloo_interface(self) -> str:
        """The interface on which gloo listens."""
        return self.requested_interface if self.requested_interface in self.interfaces else self.default

    @property
    def address(self) -> str:
        """The IPv4 address of the interface on which gloo listens."""
        return self.interfaces.get(self.gloo_interface, "127.0.0.1")


def inspect_machine(launch_info: LaunchTopology, requested: str) -> MachineInfo:
    """Describe this machine. `requested` is the user's GLOO_SOCKET_IFNAME, before any default is set."""
    addresses = ipv4_interfaces()
    default = (find_peer_interface(launch_info) if launch_info.num_machines > 1 else LOOPBACK_INTERFACE) or ""
    return MachineInfo(
        name=launch_info.node_infos[launch_info.env.rank].name,
        interfaces=addresses,
        default=default,
        requested_interface=requested,
        link_bandwidths={name: speed for name in addresses if (speed := _link_bandwidth(name))},
        ports=_ephemeral_ports(),
        versions=_software_versions(),
        devices=tuple(torch.cuda.get_device_name(index) for index in range(torch.cuda.device_count())),
    )


def _software_versions() -> dict[str, str]:
    versions = {"geartrain": __version__, "torch": torch.__version__, "Python": platform.python_version()}
    if torch.cuda.is_available():
        versions["NCCL"] = ".".join(map(str, torch.cuda.nccl.version()))
    return versions


def _link_bandwidth(interface: str) -> float:
    """Return an interface's speed in bytes/s, or 0 if unknown, as for many virtual interfaces."""
    stats = psutil.net_if_stats().get(interface)
    return stats.speed * 1e6 / 8 if stats else 0.0


def _ephemeral_ports() -> tuple[int, int]:
    try:
        first, last = map(int, Path("/proc/sys/net/ipv4/ip_local_port_range").read_text().split())
    except (OSError, ValueError):
        return 1024, 65535
    return first, last


def requested_interface() -> str:
    """Return the first interface in GLOO_SOCKET_IFNAME, or ""."""
    return os.environ.get(INTERFACE_ENV_VAR, "").split(",")[0]
