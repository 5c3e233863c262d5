"""Restricts the sockets of single-node runs to the loopback interface.

The rendezvous store is unauthenticated and PyTorch binds it to all addresses, so it is given a pre-bound socket. Gloo,
NCCL and TensorPipe are restricted through environment variables.
"""

from __future__ import annotations

import os
import socket
import sys
from contextlib import suppress
from importlib import import_module
from typing import Any

from torch.distributed import TCPStore  # type: ignore[attr-defined]


def ipv4_interfaces() -> dict[str, str]:
    """Return the first IPv4 address of each interface that has one."""
    import psutil

    return {
        name: address.address
        for name, addresses in psutil.net_if_addrs().items()
        for address in reversed(addresses)
        if address.family == socket.AF_INET
    }


LOOPBACK_ADDRESS = "127.0.0.1"
LOOPBACK_INTERFACE = {"darwin": "lo0", "win32": "Loopback Pseudo-Interface 1"}.get(sys.platform, "lo")
LOOPBACK_ENV = {name: LOOPBACK_INTERFACE for name in ("GLOO_SOCKET_IFNAME", "NCCL_SOCKET_IFNAME", "TP_SOCKET_IFNAME")}
"""Environment for single-node ranks. It overrides shell values meant for multi-node runs."""


def default_to_loopback() -> None:
    """Make this process's gloo, NCCL and TensorPipe sockets use loopback, unless the environment overrides it."""
    for name, device in LOOPBACK_ENV.items():
        os.environ.setdefault(name, device)


class BoundTCPStore(TCPStore):
    """A `TCPStore` whose server listens only on the given address."""

    def __init__(
        self,
        host_name: str,
        port: int = 0,
        world_size: int | None = None,
        is_master: bool = False,
        *args: Any,
        **options: Any,
    ) -> None:
        if is_master and "master_listen_fd" not in options and len(args) < 4:
            # If this process already has a server on the port, TCPStore shares it.
            with suppress(OSError):
                port, options["master_listen_fd"] = _listen(host_name, port)
        super().__init__(host_name, port, world_size, is_master, *args, **options)


def _listen(host: str, port: int) -> tuple[int, int]:
    """Open a listening socket and return its port and file descriptor. Port 0 picks a free one."""
    family, _, _, _, address = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0]
    server = socket.create_server((str(address[0]), port), family=family, backlog=socket.SOMAXCONN)
    return server.getsockname()[1], server.detach()


def patch_tcp_store() -> None:
    """Replace `TCPStore` with `BoundTCPStore`, including in `init_process_group("tcp://...")`."""
    for name in ("torch.distributed", "torch.distributed.rendezvous"):
        vars(import_module(name))["TCPStore"] = BoundTCPStore


def create_server_store(host: str = LOOPBACK_ADDRESS, port: int = 0) -> Any:
    """Return a master store whose server lives as long as the returned object."""
    return BoundTCPStore(host, port, is_master=True, wait_for_workers=False)
