"""The address at which other machines reach a pool's server, and the interface and port on which it listens."""

from __future__ import annotations

import errno
import ipaddress
import socket
from contextlib import suppress

import psutil

from geartrain.common.errors import ConfigurationError
from geartrain.common.options import Option
from geartrain.network.invite import INVITE_PREFIX, split_address

DEFAULT_PORT = 4333  # a system service of NATS may have 4222

ALL_INTERFACES = "0.0.0.0"  # nats-server then accepts IPv6 too
LOOPBACK = "127.0.0.1"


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


def own_ip_address() -> str:
    """Return the address from which this machine reaches the internet, or else any other than loopback."""
    with suppress(OSError), socket.socket(type=socket.SOCK_DGRAM) as probe:
        probe.connect(("192.0.2.1", 9))  # this only looks up the route, and sends nothing
        return str(probe.getsockname()[0])
    for addresses in psutil.net_if_addrs().values():
        for address in addresses:
            if address.family == socket.AF_INET and not ipaddress.ip_address(address.address).is_loopback:
                return str(address.address)
    return LOOPBACK


def listening_interface(host: str | None) -> str:
    """Return the address on which to listen. One machine may come through a VPN, and another through a router."""
    if host == "localhost":
        return LOOPBACK
    with suppress(ValueError):
        if host is not None and ipaddress.ip_address(host.strip("[]")).is_loopback:
            return host
    return ALL_INTERFACES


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
