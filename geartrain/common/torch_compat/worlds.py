"""The tables in which PyTorch keeps its groups, one per process or thread, and what enters groups into them."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import timedelta
from types import SimpleNamespace
from typing import Any

import torch
import torch.distributed as dist
from torch._C import _distributed_c10d as _stubs
from torch._C._distributed_c10d import (
    HashStore,
    PrefixStore,
)
from torch._C._distributed_c10d import Store as Store
from torch._ops import OpOverload as OpOverload
from torch._subclasses.fake_tensor import FakeTensor as FakeTensor
from torch.distributed import distributed_c10d
from torch.distributed.distributed_c10d import BackendConfig
from torch.distributed.rendezvous import _rendezvous_handlers

from geartrain.common.torch_compat.process_groups import PythonGroup

# The stubs of these two lack names, and say of others what does not hold for a group in Python.
c10d: Any = distributed_c10d
core: Any = _stubs

DEFAULT_TIMEOUT = timedelta(days=365)
"""Of groups made here: a service waits for the whole run to be told that it ends. Lost ranks are noticed elsewhere."""


class _Counted(dict[Any, str]):
    """The names of a rank's groups; counts changes, for the rank's other threads to see."""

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


class WorldTable:
    """One rank's table of process groups."""

    def __init__(self) -> None:
        self.default_pg: dist.ProcessGroup | None = None
        self.group_count = 0
        self.pg_map: dict[Any, Any] = {}
        self.pg_names = _Counted()
        self.pg_group_ranks: dict[Any, dict[int, int]] = {}
        self.pg_backend_config: dict[Any, str] = {}
        self.tags_to_pg: dict[str, list[Any]] = {}
        self.pg_to_tag: dict[Any, str] = {}
        self.pg_coalesce_state: dict[Any, list[Any]] = {}
        self.comms: list[Any] = []


class _WorldPerThread:
    """Stands where PyTorch keeps its table; looks up the one of the calling thread, else the process's own."""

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


def new_world() -> None:
    """Forget all groups of this process: a forked one has none of them."""
    c10d._world = c10d._World()


@contextmanager
def worlds_per_thread() -> Iterator[None]:
    """While open, threads that called `adopt_world` have a table and registry of groups of their own."""
    before = c10d._world
    core._set_thread_isolation_mode(True)
    c10d._world = _WorldPerThread(before)
    try:
        yield
    finally:
        c10d._world = before
        core._set_thread_isolation_mode(False)


def adopt_world(table: WorldTable) -> None:
    """Make `table` the calling thread's, and register its groups by name for this thread. Needs `worlds_per_thread`."""
    local = c10d._world._local
    local.table, local.registered = table, set()
    register_groups(table)


def register_groups(table: WorldTable) -> int:
    """Register the groups of the calling thread's table by name, those that other threads of the rank made too.

    PyTorch has such a register per thread, and functional collectives look there.

    Returns:
        `table.pg_names.changes`; while that stays the same, and this thread adds to it by itself, there is nothing new.
    """
    local = c10d._world._local
    names = set(table.pg_names.values())
    for name in local.registered | names:
        core._unregister_process_group(name)  # a name may stand for another group than before
    for group, name in table.pg_names.items():
        core._register_process_group(name, group)
    local.registered = names
    return table.pg_names.changes


def leave_world() -> None:
    """Forget the calling thread's table and names."""
    local = c10d._world._local
    for name in local.registered | set(local.table.pg_names.values()):
        core._unregister_process_group(name)
    del local.table, local.registered


def enter_group(group: PythonGroup | dist.ProcessGroup, name: str, backend: str, ranks: Sequence[int]) -> None:
    """Enter a group made outside `init_process_group` into the tables, so that `dist.all_reduce(t, group=group)` works.

    Args:
        ranks: the global ranks (as `dist` functions without `group_src`/`group_dst` use them) in group order.
    """
    world = c10d._world
    world.pg_map[group] = (backend, None)
    world.pg_names[group] = name
    world.pg_group_ranks[group] = {rank: position for position, rank in enumerate(ranks)}
    world.pg_backend_config[group] = str(BackendConfig(dist.Backend(backend)))
    world.pg_to_tag[group] = f"user:{name}"
    world.tags_to_pg.setdefault(f"user:{name}", []).append(group)
    if isinstance(group, PythonGroup):
        group.given_name = name
    else:
        named: Any = group
        named._set_group_name(name)
    core._register_process_group(name, group)


def enter_default_group(group: dist.ProcessGroup, name: str, backend: str, ranks: Sequence[int], store: Store) -> None:
    """Make a group the default one, as `init_process_group` would; sub-groups made from it share `store`."""
    enter_group(group, name, backend, ranks)
    world = c10d._world
    world.pg_map[group] = (backend, store)
    world.default_pg = group
    world.group_count = 1


@dataclass(frozen=True)
class GroupRequest:
    """What PyTorch asks for when a group is made: `ranks` are the global ranks in group order."""

    store: Any
    group_rank: int
    group_size: int
    timeout: timedelta
    name: str
    ranks: tuple[int, ...]


def register_backend(name: str, create: Callable[[GroupRequest], dist.ProcessGroup]) -> None:
    """Let `init_process_group(name)` and `new_group` make groups with `create`; a name's first registration stays."""
    if name.upper() not in dist.Backend._plugins:

        def make(options: Any, _: Any) -> dist.ProcessGroup:
            size = options.group_size
            ranks = tuple(options.global_ranks_in_group) or tuple(range(size))
            request = GroupRequest(options.store, options.group_rank, size, options.timeout, options.group_id, ranks)
            group = create(request)
            if isinstance(group, PythonGroup):
                group.given_name = request.name  # `destroy_process_group` asks for it when the tables know it no more
            return group

        dist.Backend.register_backend(name, make, extended_api=True, devices=["cpu", "cuda"])


Wrap = Callable[[dist.ProcessGroup, str, tuple[int, ...]], PythonGroup]
"""(group, its name, its global ranks in group order) -> the group that takes its place."""


def wrap_new_groups(wrap: Wrap) -> None:
    """Let `init_process_group` and `new_group` of this process, whatever the backend, give what `wrap` makes of it."""
    make = c10d._new_process_group_helper

    def make_wrapped(
        size: int, rank: int, ranks: Sequence[int], backend: Any, store: Any, name: str, *rest: Any, **options: Any
    ) -> tuple[Any, Any]:
        group, prefix_store = make(size, rank, ranks, backend, store, name, *rest, **options)
        if not isinstance(group, dist.ProcessGroup) or isinstance(group, PythonGroup):
            return group, prefix_store
        wrapped = wrap(group, name, tuple(ranks) or tuple(range(size)))
        _take_place(group, wrapped)
        return wrapped, prefix_store

    c10d._new_process_group_helper = make_wrapped


@contextmanager
def redirected_groups(backend: str, store: Store, rank: int, world_size: int) -> Iterator[None]:
    """While open, `init_process_group` and `new_group` make groups of `backend`, whatever backend they ask for.

    Each group is told what was asked for: its `asked_for` is called with the name, or with PyTorch's choice.

    Args:
        backend: a registered backend.
        store, rank, world_size: the answer to every rendezvous (env://, tcp://, file://).
    """
    make: Callable[..., tuple[Any, Any]] = c10d._new_process_group_helper

    def make_redirected(
        size: int, rank: int, ranks: Sequence[int], asked: Any, store: Any, name: str, *rest: Any, **options: Any
    ) -> tuple[Any, Any]:
        options["device_id"] = None
        group, prefix_store = make(size, rank, ranks, dist.Backend(backend), store, name, *rest, **options)
        if isinstance(group, dist.ProcessGroup):
            config = BackendConfig(dist.Backend(asked))
            c10d._world.pg_map[group] = (asked, prefix_store)
            c10d._world.pg_backend_config[group] = str(config)
            redirected: Any = group
            if str(asked) == str(dist.Backend.UNDEFINED):  # PyTorch takes that of the accelerator, else gloo
                (asked,) = config.get_device_backend_map().values()
            redirected.asked_for(str(asked))
        return group, prefix_store

    c10d._new_process_group_helper = make_redirected
    c10d.default_pg_nccl_timeout = timedelta(minutes=10)  # which a build without NCCL lacks
    try:
        with rendezvous_at(lambda: store, rank, world_size):
            yield
    finally:
        c10d._new_process_group_helper = make


@contextmanager
def rendezvous_at(store: Callable[[], Store], rank: int, world_size: int) -> Iterator[None]:
    """While open, this is the answer to every rendezvous (env://, tcp://, file://)."""
    handlers = dict(_rendezvous_handlers)
    for scheme in handlers:
        _rendezvous_handlers[scheme] = lambda url, *args, **options: iter([(store(), rank, world_size)])
    try:
        yield
    finally:
        _rendezvous_handlers.update(handlers)


class ProcessGroupNCCL:
    """Stands for PyTorch's group of NCCL in a build without it: scripts give its options, which change nothing."""

    class Options:
        """Has what scripts set; `config` is that of the communicator."""

        def __init__(self, is_high_priority_stream: bool = False) -> None:
            self.is_high_priority_stream = is_high_priority_stream
            self.config = SimpleNamespace()


def claim_nccl() -> None:
    """Let this process say that PyTorch was built with NCCL. Whoever asks for such a group must be redirected."""
    if not dist.is_nccl_available():
        c10d._NCCL_AVAILABLE = True
        for module in (c10d, dist):
            setattr(module, ProcessGroupNCCL.__name__, ProcessGroupNCCL)


def _take_place(group: dist.ProcessGroup, wrapped: PythonGroup) -> None:
    world = c10d._world
    name = world.pg_names[group]
    for table in (world.pg_map, world.pg_names, world.pg_backend_config, world.pg_to_tag):
        if group in table:
            table[wrapped] = table.pop(group)
    for tagged in world.tags_to_pg.values():
        tagged[:] = [wrapped if known is group else known for known in tagged]
    wrapped.given_name = name
    core._unregister_process_group(name)
    core._register_process_group(name, wrapped)


def num_collectives() -> int:
    """How many collectives this rank has begun, on all groups that count theirs."""
    total = 0
    for group in list(c10d._world.pg_names):
        try:
            total += group._get_sequence_number_for_group()
        except RuntimeError:  # a backend that does not count
            continue
    return total


def kill_after(seconds: float, launched: Any) -> None:
    """Let torchrun's launcher wait so long, and not half a minute, for ranks that SIGTERM does not end.

    Args:
        seconds: from the failure of another rank.
        launched: the launcher's processes.
    """
    processes = launched._pc
    join = processes._join_procs_with_timeout
    processes._join_procs_with_timeout = lambda timeout: join(min(timeout, seconds))


def prefixed(store: Any, prefix: str) -> Any:
    """A part of a store in which keys cannot meet those of other parts."""
    return PrefixStore(prefix, store)


def default_store() -> Any:
    """The store of the calling thread's default group."""
    return c10d._get_default_store()


def store_of_one() -> Any:
    """A store inside this process."""
    return HashStore()


def gloo_group(store: Any, rank: int, size: int, timeout: timedelta = DEFAULT_TIMEOUT) -> dist.ProcessGroup:
    """A plain gloo process group on a store of its own, not entered into any table."""
    group = dist.ProcessGroup(store, rank, size)
    group._set_default_backend(dist.ProcessGroup.BackendType.GLOO)
    backend = dist.ProcessGroupGloo(PrefixStore("cpu/", store), rank, size, timeout=timeout)
    backend._set_sequence_number_for_group()
    group._register_backend(torch.device("cpu"), dist.ProcessGroup.BackendType.GLOO, backend)
    return group


def nccl_group(store: Any, rank: int, size: int, timeout: timedelta = DEFAULT_TIMEOUT) -> dist.ProcessGroup:
    """A plain NCCL process group (with gloo for CPU tensors) on a store of its own. Needs CUDA."""
    group = gloo_group(store, rank, size, timeout)
    options = dist.ProcessGroupNCCL.Options()
    options._timeout = timeout
    backend = dist.ProcessGroupNCCL(PrefixStore("cuda/", store), rank, size, options)
    backend._set_sequence_number_for_group()
    group._register_backend(torch.device("cuda"), dist.ProcessGroup.BackendType.NCCL, backend)
    return group
