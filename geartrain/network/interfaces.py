"""The IP addresses of this machine."""

from __future__ import annotations

import ipaddress
import socket
from contextlib import suppress

import psutil

LOOPBACK = "127.0.0.1"

_CONTAINER_BRIDGES = ("docker", "br-", "virbr", "lxcbr", "lxdbr", "cni", "podman")


def own_ip_addresses() -> list[str]:
    """Return the addresses at which others may reach this machine, beginning with that of its default route."""
    default = _default_route_address()
    statistics = psutil.net_if_stats()
    ranks = {}
    for interface, addresses in psutil.net_if_addrs().items():
        if interface in statistics and "up" not in statistics[interface].flags.split(","):
            continue
        is_bridge = interface.startswith(_CONTAINER_BRIDGES)
        for entry in addresses:
            if entry.family not in (socket.AF_INET, socket.AF_INET6):
                continue
            address = ipaddress.ip_address(entry.address)
            if address.version == 4 and not address.is_loopback:
                ranks[str(address)] = (str(address) != default, is_bridge, 4)
            elif not address.is_loopback and not address.is_link_local:  # which needs the other machine's interface
                ranks[f"[{address}]"] = (True, is_bridge, 6)
    return sorted(ranks, key=ranks.__getitem__)


def _default_route_address() -> str | None:
    with suppress(OSError), socket.socket(type=socket.SOCK_DGRAM) as probe:
        probe.connect(("192.0.2.1", 9))  # this only looks up the route, and sends nothing
        return str(probe.getsockname()[0])
    return None
