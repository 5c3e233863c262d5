"""Sockets of runs on one host: they listen on the loopback device, where only this host reaches them.

The store in which ranks meet has no password, and PyTorch lets it listen on all addresses; here it gets a socket that
listens on one. Gloo, NCCL and tensorpipe listen on the device that a variable names.
"""

from __future__ import annotations

import os
import socket
import sys
from collections.abc import Callable
from contextlib import suppress
from importlib import import_module
from typing import Any

from torch.distributed import PrefixStore, TCPStore  # type: ignore[attr-defined]
from torch.distributed.elastic.rendezvous import (
    RendezvousHandler,
    RendezvousInfo,
    RendezvousStoreInfo,
)

HOST = "127.0.0.1"
DEVICE = "lo0" if sys.platform == "darwin" else "lo"

INTERFACES = {name: DEVICE for name in ("GLOO_SOCKET_IFNAME", "NCCL_SOCKET_IFNAME", "TP_SOCKET_IFNAME")}
"""Variables for ranks that are all on this host; what the user's shell has there is meant for runs on several."""


def stay_on_host() -> None:
    """Let the groups of this process listen on the loopback device, unless the environment names another."""
    for name, device in INTERFACES.items():
        os.environ.setdefault(name, device)


class AddressedStore(TCPStore):
    """PyTorch's store; its server listens on the address that it is made for, and on no other."""

    def __init__(
        self,
        host_name: str,
        port: int = 0,
        world_size: int | None = None,
        is_master: bool = False,
        *more: Any,
        **options: Any,
    ) -> None:
        if is_master and "master_listen_fd" not in options and len(more) < 4:
            # A server that this process has there already is shared, which is the store's own affair.
            with suppress(OSError):
                port, options["master_listen_fd"] = _listen(host_name, port)
        super().__init__(host_name, port, world_size, is_master, *more, **options)


def _listen(host: str, port: int) -> tuple[int, int]:
    """(port, descriptor) of a socket that listens there; port 0 is a free one."""
    family, _, _, _, address = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0]
    server = socket.create_server((str(address[0]), port), family=family, backlog=socket.SOMAXCONN)
    return server.getsockname()[1], server.detach()


def address_stores() -> None:
    """Let stores that a program makes, also by `init_process_group("tcp://...")`, listen where they are made for."""
    for name in ("torch.distributed", "torch.distributed.rendezvous"):
        vars(import_module(name))["TCPStore"] = AddressedStore


def listening_store(host: str = HOST, port: int = 0) -> Any:
    """A store with a server, which lives as long as this object."""
    return AddressedStore(host, port, is_master=True, wait_for_workers=False)


class Rendezvous(RendezvousHandler):
    """One launcher, whose ranks meet in its store: in a new one whenever they begin again.

    Args:
        run_id: of the run.
        meet: is called before each store is made.
    """

    def __init__(self, run_id: str, meet: Callable[[], None]) -> None:
        self._run_id, self._meet = run_id, meet

    @property
    def use_agent_store(self) -> bool:
        return True

    def next_rendezvous(self) -> RendezvousInfo:
        self._meet()
        store = listening_store()
        return RendezvousInfo(PrefixStore(self._run_id, store), 0, 1, RendezvousStoreInfo(HOST, store.port))

    def get_backend(self) -> str:
        return "geartrain-loopback"

    def is_closed(self) -> bool:
        return False

    def set_closed(self) -> None:
        return

    def num_nodes_waiting(self) -> int:
        return 0

    def get_run_id(self) -> str:
        return self._run_id

    def shutdown(self) -> bool:
        return True
