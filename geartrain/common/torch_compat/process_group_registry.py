"""Manages PyTorch's process group tables (`c10d._world`), per process or per thread."""

from __future__ import annotations

import functools
import os
import sys
import tempfile
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch._C import _distributed_c10d as _stubs
from torch._C._distributed_c10d import (
    PrefixStore,
)
from torch._C._distributed_c10d import Store as Store
from torch._ops import OpOverload as OpOverload
from torch._subclasses.fake_tensor import FakeTensor as FakeTensor
from torch.distributed import distributed_c10d
from torch.distributed.distributed_c10d import BackendConfig

from geartrain.common.torch_compat.process_groups import PythonProcessGroup, clear_dtensor_caches

# The type stubs of these modules are incomplete, and wrong for Python process groups.
c10d: Any = distributed_c10d
c10d_bindings: Any = _stubs

DEFAULT_TIMEOUT = timedelta(days=365)
"""A practically infinite process group timeout, because server ranks may block for an entire run.

Failed ranks are detected by other means.
"""


class _ChangeCountingDict(dict[Any, str]):
    """A dict of group names that counts its modifications, so that the rank's other threads can detect them."""

    changes = 0

    def __setitem__(self, key: Any, value: str) -> None:
        self.changes += 1
        super().__setitem__(key, value)

    def __delitem__(self, key: Any) -> None:
        self.changes += 1
        super().__delitem__(key)

    def pop(self, key: Any, *default: Any) -> Any:
        self.changes += 1
        return super().pop(key, *default)

    def clear(self) -> None:
        self.changes += 1
        super().clear()


class ProcessGroupTable:
    """One rank's table of process groups."""

    def __init__(self) -> None:
        self.default_pg: dist.ProcessGroup | None = None
        self.group_count = 0
        self.pg_map: dict[Any, Any] = {}
        self.pg_names = _ChangeCountingDict()
        self.pg_group_ranks: dict[Any, dict[int, int]] = {}
        self.pg_backend_config: dict[Any, str] = {}
        self.tags_to_pg: dict[str, list[Any]] = {}
        self.pg_to_tag: dict[Any, str] = {}
        self.pg_flight_recorder_hooks: dict[Any, Any] = {}
        self.pg_coalesce_state: dict[Any, list[Any]] = {}
        self.comms: list[Any] = []


class _PerThreadGroupTable:
    """Replacement for `c10d._world` that forwards to the calling thread's table, or else the process's."""

    def __init__(self, fallback: Any) -> None:
        object.__setattr__(self, "_fallback", fallback)
        object.__setattr__(self, "_local", threading.local())

    def _table(self) -> Any:
        return getattr(self._local, "table", self._fallback)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._table(), name)

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(self._table(), name, value)

    @property
    def pg_config_info(self) -> list[dict[str, Any]]:
        return []


@contextmanager
def temporary_process_groups() -> Iterator[None]:
    """Let the block create a default group, even if the process has one, and destroy the groups that it creates.

    This also undoes `wrap_new_groups` and `coalesce_batches_of_forwarding_groups`.
    """
    world = c10d._world
    earlier_groups = set(world.pg_names)
    hooks = getattr(world, "pg_flight_recorder_hooks", {})  # older releases have none
    earlier_hooked_groups = set(hooks)
    default_group = world.default_pg
    group_count = world.group_count
    make_group = c10d._new_process_group_helper
    batch_isend_irecv = dist.batch_isend_irecv
    excepthook = sys.excepthook  # `init_process_group` wraps it
    c10d._update_default_pg(None)
    has_failed = True
    try:
        yield
        has_failed = False
    finally:
        c10d._update_default_pg(default_group)
        world.group_count = group_count
        c10d._new_process_group_helper = make_group
        vars(dist)["batch_isend_irecv"] = batch_isend_irecv
        sys.excepthook = excepthook
        for group in reversed(list(world.pg_names)):
            if group not in earlier_groups:
                _destroy_group(group, abort=has_failed)
        # A hook keeps its group alive. If the group was wrapped, the hook is listed under the inner one.
        for group in set(hooks) - earlier_hooked_groups:
            hooks.pop(group).remove()
        clear_dtensor_caches()


def _destroy_group(group: Any, *, abort: bool) -> None:
    """Unregister a group and shut it down. Without `abort`, NCCL waits for its pending operations."""
    world = c10d._world
    c10d_bindings._unregister_process_group(world.pg_names[group])
    for table in (world.pg_map, world.pg_names, world.pg_group_ranks, world.pg_backend_config, world.pg_to_tag):
        table.pop(group, None)
    for tagged in world.tags_to_pg.values():
        tagged[:] = [other for other in tagged if other is not group]
    if abort:
        group.abort()
    else:
        group.shutdown()


@contextmanager
def per_thread_group_tables() -> Iterator[None]:
    """Let threads act as separate ranks inside this block, each with its own set of process groups.

    A thread opts in by calling `set_thread_group_table`.
    """
    previous_world = c10d._world
    c10d_bindings._set_thread_isolation_mode(True)
    c10d._world = _PerThreadGroupTable(previous_world)
    try:
        yield
    finally:
        c10d._world = previous_world
        c10d_bindings._set_thread_isolation_mode(False)


def set_thread_group_table(table: ProcessGroupTable) -> None:
    """Make `table` the calling thread's process group table, and register its groups by name for this thread.

    Call this inside `per_thread_group_tables`.
    """
    local = c10d._world._local
    local.table = table
    local.registered = set()
    register_groups_in_thread(table)


def register_groups_in_thread(table: ProcessGroupTable) -> int:
    """Register all groups of `table` by name in this thread, including those that other threads created.

    Functional collectives look groups up in this per-thread registry.

    Returns:
        `table.pg_names.changes`. The registry is up to date until another thread changes this counter.
    """
    local = c10d._world._local
    names = set(table.pg_names.values())
    for name in local.registered | names:
        c10d_bindings._unregister_process_group(name)  # the name may now refer to a different group
    for group, name in table.pg_names.items():
        c10d_bindings._register_process_group(name, group)
    local.registered = names
    return table.pg_names.changes


def clear_thread_group_table() -> None:
    """Remove the calling thread's process group table and unregister its groups."""
    local = c10d._world._local
    for name in local.registered | set(local.table.pg_names.values()):
        c10d_bindings._unregister_process_group(name)
    del local.table, local.registered


@functools.lru_cache(maxsize=64)
def _group_ranks(ranks: tuple[int, ...]) -> dict[int, int]:
    """Return each member's position. PyTorch only reads this table, so ranks in one process can share it."""
    return {rank: position for position, rank in enumerate(ranks)}


def add_group_to_world(
    group: PythonProcessGroup | dist.ProcessGroup, name: str, backend: str, ranks: Sequence[int]
) -> None:
    """Register a manually created group, so that calls like `dist.all_reduce(t, group=group)` accept it.

    Args:
        ranks: The members' global ranks, in group order.
    """
    world = c10d._world
    world.pg_map[group] = (backend, None)
    world.pg_names[group] = name
    world.pg_group_ranks[group] = _group_ranks(tuple(ranks))
    world.pg_backend_config[group] = str(BackendConfig(dist.Backend(backend)))
    world.pg_to_tag[group] = f"user:{name}"
    world.tags_to_pg.setdefault(f"user:{name}", []).append(group)
    if isinstance(group, PythonProcessGroup):
        group.registered_name = name
    else:
        untyped_group: Any = group
        untyped_group._set_group_name(name)
    c10d_bindings._register_process_group(name, group)


def set_default_group(group: dist.ProcessGroup, name: str, backend: str, ranks: Sequence[int], store: Store) -> None:
    """Make a group the default one, as `init_process_group` would; sub-groups made from it share `store`."""
    add_group_to_world(group, name, backend, ranks)
    world = c10d._world
    world.pg_map[group] = (backend, store)
    world.default_pg = group
    world.group_count = 1


@dataclass(frozen=True)
class ProcessGroupArgs:
    """The arguments that PyTorch passes to create a process group. `ranks` are global ranks in group order."""

    store: Any
    group_rank: int
    group_size: int
    timeout: timedelta
    name: str
    ranks: tuple[int, ...]


def register_backend(name: str, create: Callable[[ProcessGroupArgs], dist.ProcessGroup]) -> None:
    """Register a backend whose groups are built by `create`. Does nothing if `name` is already registered."""
    if name.upper() not in dist.Backend._plugins:

        def make(options: Any, _: Any) -> dist.ProcessGroup:
            size = options.group_size
            ranks = tuple(options.global_ranks_in_group) or tuple(range(size))
            request = ProcessGroupArgs(
                options.store, options.group_rank, size, options.timeout, options.group_id, ranks
            )
            group = create(request)
            if isinstance(group, PythonProcessGroup):
                group.registered_name = request.name  # `destroy_process_group` reads it after clearing the tables
            return group

        dist.Backend.register_backend(name, make, extended_api=True, devices=["cpu", "cuda"])
        if hasattr(c10d, "_FR_SELF_RECORDING_BACKENDS"):  # PyTorch 2.15's flight recorder needs a C++ backend
            c10d._FR_SELF_RECORDING_BACKENDS = {*c10d._FR_SELF_RECORDING_BACKENDS, name}


GroupWrapper = Callable[[dist.ProcessGroup, str, tuple[int, ...]], PythonProcessGroup]
"""A function that takes a group, its name and its global ranks, and returns a replacement group."""


def wrap_new_groups(wrap: GroupWrapper) -> None:
    """Apply `wrap` to every group that `init_process_group` and `new_group` create in this process.

    A later call replaces `wrap`.
    """
    make = getattr(c10d._new_process_group_helper, "unwrapped", c10d._new_process_group_helper)

    def make_wrapped(
        size: int, rank: int, ranks: Sequence[int], backend: Any, store: Any, name: str, *rest: Any, **options: Any
    ) -> tuple[Any, Any]:
        group, prefix_store = make(size, rank, ranks, backend, store, name, *rest, **options)
        if not isinstance(group, dist.ProcessGroup) or isinstance(group, PythonProcessGroup):
            return group, prefix_store
        wrapped = wrap(group, name, tuple(ranks) or tuple(range(size)))
        _replace_registered_group(group, wrapped)
        return wrapped, prefix_store

    make_wrapped.unwrapped = make  # type: ignore[attr-defined]
    c10d._new_process_group_helper = make_wrapped


def _replace_registered_group(group: dist.ProcessGroup, wrapped: PythonProcessGroup) -> None:
    world = c10d._world
    name = world.pg_names[group]
    for table in (world.pg_map, world.pg_names, world.pg_backend_config, world.pg_to_tag):
        if group in table:
            table[wrapped] = table.pop(group)
    for tagged in world.tags_to_pg.values():
        tagged[:] = [wrapped if existing is group else existing for existing in tagged]
    wrapped.registered_name = name
    c10d_bindings._unregister_process_group(name)
    c10d_bindings._register_process_group(name, wrapped)


def num_collectives_started() -> int:
    """Return the number of collectives that this rank has started, over all groups that count them."""
    total = 0
    for group in list(c10d._world.pg_names):
        try:
            total += group._get_sequence_number_for_group()
        except RuntimeError:  # a backend that does not count
            continue
    return total


def make_prefix_store(store: Any, prefix: str) -> Any:
    """Return a view of `store` whose keys are namespaced by `prefix`."""
    return PrefixStore(prefix, store)


def make_local_store() -> Any:
    """Return a new in-process key-value store."""
    if hasattr(c10d_bindings, "HashStore"):
        return c10d_bindings.HashStore()
    descriptor, path = tempfile.mkstemp(prefix="geartrain-store-")  # Windows builds have no HashStore.
    os.close(descriptor)
    return c10d_bindings.FileStore(path, 1)


def make_gloo_group(store: Any, rank: int, size: int, timeout: timedelta = DEFAULT_TIMEOUT) -> dist.ProcessGroup:
    """Create a Gloo process group on a dedicated store, without registering it with PyTorch."""
    group = dist.ProcessGroup(store, rank, size)
    group._set_default_backend(dist.ProcessGroup.BackendType.GLOO)
    backend = dist.ProcessGroupGloo(PrefixStore("cpu/", store), rank, size, timeout=timeout)
    group._register_backend(torch.device("cpu"), dist.ProcessGroup.BackendType.GLOO, backend)
    return group


def make_nccl_group(store: Any, rank: int, size: int, timeout: timedelta = DEFAULT_TIMEOUT) -> dist.ProcessGroup:
    """Create an NCCL process group, with Gloo for CPU tensors, on a dedicated store. Requires CUDA."""
    group = make_gloo_group(store, rank, size, timeout)
    options = dist.ProcessGroupNCCL.Options()
    options._timeout = timeout
    backend = dist.ProcessGroupNCCL(PrefixStore("cuda/", store), rank, size, options)
    group._register_backend(torch.device("cuda"), dist.ProcessGroup.BackendType.NCCL, backend)
    return group
