"""What a machine says of itself."""

from __future__ import annotations

import os
import platform
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

import torch

from geartrain import __version__
from geartrain.engines.launch.hosts import Together, interface_to_others, interfaces

INTERFACE = "GLOO_SOCKET_IFNAME"


@dataclass(frozen=True, kw_only=True)
class Machine:
    """A machine, as seen by the first process on it.

    Attributes:
        name: of the machine.
        interfaces: name -> IPv4 address, of those that have one.
        default: the interface that leads to the other machines; "" where there is no way.
        asked: the interface that the environment names for gloo; "" for none.
        rates: bits per second that interfaces say they have; unknown ones are left out.
        ports: the first and the last port that the system hands out by itself.
        versions: of what must be the same everywhere.
        devices: names of the CUDA devices that it sees.
        ahead: seconds by which its clock is ahead of that of the first machine.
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
    def used(self) -> str:
        """The interface on which gloo listens."""
        return self.asked if self.asked in self.interfaces else self.default

    @property
    def address(self) -> str:
        """Of that interface."""
        return self.interfaces.get(self.used, "127.0.0.1")


def this_machine(together: Together, asked: str) -> Machine:
    """Of this process; `asked` is what the environment named for gloo before anything was set there."""
    there = interfaces()
    default = (interface_to_others(together) if together.num_machines > 1 else "lo") or ""
    return Machine(
        name=together.places[together.launched.rank].name,
        interfaces=there,
        default=default,
        asked=asked,
        rates={name: rate for name in there if (rate := _rate(name))},
        ports=_ports(),
        versions=_versions(),
        devices=tuple(torch.cuda.get_device_name(index) for index in range(torch.cuda.device_count())),
    )


def _versions() -> dict[str, str]:
    found = {"geartrain": __version__, "torch": torch.__version__, "Python": platform.python_version()}
    if torch.cuda.is_available():
        found["NCCL"] = ".".join(map(str, torch.cuda.nccl.version()))
    return found


def _rate(interface: str) -> float:
    """What the driver says; many virtual interfaces say nothing, or -1."""
    try:
        return max(0.0, 1e6 * int(Path("/sys/class/net", interface, "speed").read_text()))
    except (OSError, ValueError):
        return 0.0


def _ports() -> tuple[int, int]:
    try:
        first, last = map(int, Path("/proc/sys/net/ipv4/ip_local_port_range").read_text().split())
    except (OSError, ValueError):
        return 1024, 65535
    return first, last


def asked_interface() -> str:
    """What the environment names for gloo; the first of several."""
    return os.environ.get(INTERFACE, "").split(",")[0]
