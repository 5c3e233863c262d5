"""`torch.distributed.rpc` in simulated ranks: remote calls go over real sockets, and take no virtual time."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

import torch.distributed

from geartrain.common.torch_compat import Store, override_rendezvous
from geartrain.engines.simulated.fake_cuda.import_hooks import patch_on_import
from geartrain.engines.simulated.script.client import get_client
from geartrain.engines.simulated.script.store import RemoteStore

_HOST = "127.0.0.1"


def install_rpc_hooks(rank: int, world_size: int) -> None:
    """Patch `init_rpc` in this rank's process, so that scripts can use `torch.distributed.rpc`."""
    module: Any = torch.distributed
    make_store: Callable[..., Any] = module.TCPStore

    def make_rpc_store() -> Store:
        """Create a real TCP store, which PyTorch's native RPC threads can query."""
        shared, is_master = RemoteStore("rpc/"), rank == 0
        port = 0 if is_master else int(shared.get("port"))  # 0: any that is free
        store = make_store(_HOST, port, world_size, is_master=is_master, wait_for_workers=False)
        if is_master:
            shared.set("port", str(store.port))
        rpc_store: Store = store
        return rpc_store

    def patch(module: Any) -> None:
        original_init = module.init_rpc

        @functools.wraps(original_init)
        def init_rpc(*args: Any, **kwargs: Any) -> None:
            get_client().send("expect_external_waits")
            with override_rendezvous(make_rpc_store, rank, world_size):
                original_init(*args, **kwargs)

        module.init_rpc = init_rpc

    patch_on_import({"torch.distributed.rpc": patch})
