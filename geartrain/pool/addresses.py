"""The addresses at which other machines reach a pool's server, and the interface and port on which it listens."""

from __future__ import annotations

import errno
import re
import socket

from geartrain.common.errors import ConfigurationError
from geartrain.common.options import Option
from geartrain.network.interfaces import LOOPBACK, own_ip_addresses
from geartrain.network.invite import INVITE_PREFIX, MAX_HOSTS, is_loopback, split_address

DEFAULT_PORT = 4333  # a system service of NATS may have 4222

ALL_INTERFACES = "0.0.0.0"  # nats-server then accepts IPv6 too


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
