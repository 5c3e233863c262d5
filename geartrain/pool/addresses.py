"""The addresses at which other machines reach a pool's server, and the interface and port on which it listens."""

from __future__ import annotations

import errno
import ipaddress
import re
import socket
from contextlib import suppress

import psutil

from geartrain.common.errors import ConfigurationError
from geartrain.common.options import Option
from geartrain.network.invite import INVITE_PREFIX, MAX_HOSTS, is_loopback, split_address

DEFAULT_PORT = 4333  # a system service of NATS may have 4222

ALL_INTERFACES = "0.0.0.0"  # nats-server then accepts IPv6 too
LOOPBACK = "127.0.0.1"

_CONTAINER_BRIDGES = ("docker", "br-", "virbr", "lxcbr", "lxdbr", "cni", "podman")


def parse_address(address: str) -> tuple[str, int]:
    """Return the host and the port, or 0 if there is none."""
    has_port = ":" in address.rpartition("]")[2]
    host, port = split_address(address if has_port else f"{address}:0")
    if host in (ALL_INTERFACES, "[::]") or host.startswith(INVITE_PREFIX):
        raise ConfigurationError(
            "other machines cannot connect to {}\n  set {} to the name or IP address at which they reach this one",
            host,
            Option("address"),
        )
    return host, port


def hosts_for_invite(given: str | None) -> list[str]:
    """Return the host that the user has given, this machine's IP addresses, and its name. They are tried in order."""
    if given is not None and is_loopback(given):
        return [given]
    hosts = [host for host in dict.fromkeys([given, *own_ip_addresses()]) if host is not None][: MAX_HOSTS - 1]
    if not hosts:
        return [LOOPBACK]
    name = socket.gethostname()
    if re.fullmatch(r"[A-Za-z0-9._-]+", name) and not name.startswith("localhost") and name not in hosts:
        hosts.append(name)
    return hosts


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


def listening_interface(host: str | None) -> str:
    """Return the address on which to listen. One machine may come through a VPN, and another through a router."""
    if host is None or not is_loopback(host):
        return ALL_INTERFACES
    return LOOPBACK if host == "localhost" else host


def available_port(interface: str, port: int) -> int:
    """Return `port`, or a free one if it is 0. Raises `ConfigurationError` if the server could not listen on it."""
    try:
        return _bind(interface, port)
    except OSError as error:
        advice = "stop the program that uses it, or give" if error.errno == errno.EADDRINUSE else "give"
        raise ConfigurationError(
            "cannot listen on port {}: {}\n  {} another port above 1023 in {}",
            port,
            error.strerror,
            advice,
            Option("address"),
        ) from None


def default_port() -> int:
    """Return the port for a new pool, or 0 if the usual one is taken."""
    try:
        return _bind(ALL_INTERFACES, DEFAULT_PORT)
    except OSError:
        return 0


def _bind(interface: str, port: int) -> int:
    family = socket.AF_INET6 if interface.startswith("[") else socket.AF_INET
    with socket.socket(family) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        probe.bind((interface.strip("[]"), port))
        return int(probe.getsockname()[1])
