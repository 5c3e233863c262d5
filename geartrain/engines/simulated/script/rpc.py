"""`torch.distributed.rpc` in simulated ranks: remote calls go over real sockets, and take no virtual time."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

import torch.distributed

from geartrain.common.torch_compat import Store, rendezvous_at
from geartrain.engines.simulated.fake_cuda.imports import when_imported
from geartrain.engines.simulated.script.link import here
from geartrain.engines.simulated.script.store import RemoteStore

_HOST = "127.0.0.1"


def let_call(rank: int, size: int) -> None:
    """Prepare this process, a rank, for programs that call functions of other ranks."""
    module: Any = torch.distributed
    make_store: Callable[..., Any] = module.TCPStore

    def meet() -> Store:
        """A store with a socket, which PyTorch's native code asks from threads of its own."""
        shared, is_master = RemoteStore("rpc/"), rank == 0
        port = 0 if is_master else int(shared.get("port"))  # 0: any that is free
        store = make_store(_HOST, port, size, is_master=is_master, wait_for_workers=False)
        if is_master:
            shared.set("port", str(store.port))
        found: Store = store
        return found

    def change(module: Any) -> None:
        initialise = module.init_rpc

        @functools.wraps(initialise)
        def init_rpc(*args: Any, **kwargs: Any) -> None:
            here().tell("expect")
            with rendezvous_at(meet, rank, size):
                initialise(*args, **kwargs)

        module.init_rpc = init_rpc

    when_imported({"torch.distributed.rpc": change})
