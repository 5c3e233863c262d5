"""Makes `init_process_group`, `new_group` and device meshes create other groups, whichever backend they are asked for.

PyTorch prefers its built-in backends to registered ones. So this replaces the two functions that all of them call,
which also reaches code that has already imported `init_process_group` by name.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import torch.distributed as dist
from torch._C._distributed_c10d import Store

from geartrain.common.torch_compat.process_group_registry import ProcessGroupArgs, c10d, register_backend

_BACKEND = "replaced"

GroupFactory = Callable[[ProcessGroupArgs], dist.ProcessGroup]
Rendezvous = Callable[[int, int], tuple[Store, int, int]]
"""Takes the rank and world size that the program has given, or -1. Returns the store, the rank and the world size."""

_factories: list[GroupFactory] = []


@contextmanager
def replaced_backends(create: GroupFactory, rendezvous: Rendezvous) -> Iterator[None]:
    """In this block, `create` makes all new groups. `dist.get_backend` still gives the name that was asked for."""
    make, original_rendezvous = c10d._new_process_group_helper, c10d.rendezvous
    signature = inspect.signature(getattr(make, "unwrapped", make))

    def make_replaced(*args: Any, **options: Any) -> tuple[Any, Any]:
        call = signature.bind(*args, **options)
        requested = call.arguments["backend"]
        call.arguments.update(backend=dist.Backend(_BACKEND), backend_options=None, device_id=None)
        group, store = make(*call.args, **call.kwargs)
        if isinstance(group, dist.ProcessGroup):  # and not the marker for ranks outside it
            c10d._world.pg_map[group] = (requested, store)
        return group, store

    def meet(url: str, rank: int = -1, world_size: int = -1, **_: Any) -> Iterator[tuple[Store, int, int]]:
        yield rendezvous(rank, world_size)

    register_backend(_BACKEND, lambda arguments: _factories[-1](arguments))
    _factories.append(create)
    c10d._new_process_group_helper, c10d.rendezvous = make_replaced, meet
    try:
        yield
    finally:
        c10d._new_process_group_helper, c10d.rendezvous = make, original_rendezvous
        _factories.pop()
