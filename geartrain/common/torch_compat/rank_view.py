"""Observes or replaces the rank and world size that one thread sees in `torch.distributed` and the environment."""

from __future__ import annotations

import functools
import os
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import Any, NoReturn

import torch
import torch.distributed as dist
import torch.distributed.nn  # its functions keep the group that is the default on import, which must be None
from torch.distributed import distributed_c10d as c10d

from geartrain.common.errors import TaskError


@dataclass
class RankView:
    """The rank and world size to show to data loading code, and a record of what that code asked for.

    Attributes:
        rank: None leaves the true values in place, and only sets `was_read`.
        was_read: Whether the code looked at the default process group, `RANK` or `WORLD_SIZE`.
        refusal: The message of the `TaskError` that the code gets if it communicates.
    """

    rank: int | None = None
    world_size: int = 1
    was_read: bool = False
    world_size_was_read: bool = False
    refusal: str = (
        "a stream communicates through torch.distributed, which could hang: workers do not read in lockstep.\n"
        "  use only get_rank() and get_world_size() in it, and derive shared seeds from set_epoch"
    )

    @contextmanager
    def applied(self) -> Iterator[None]:
        """Show this view to the calling thread. Other threads, such as simulated ranks, are not affected."""
        previous = _thread.view
        _thread.view = self
        _hooks.acquire()
        try:
            yield
        finally:
            _hooks.release()
            _thread.view = previous


@dataclass
class GroupView(RankView):
    """Makes `group` the default process group.

    With None, `dist.is_initialized()` is false, and code that communicates all the same gets a group of one rank.
    """

    group: dist.ProcessGroup | None = None
    group_was_used: bool = False

    def __post_init__(self) -> None:
        self.rank = 0 if self.group is None else self.group.rank()
        self.world_size = 1 if self.group is None else self.group.size()

    def extend_to_backward(self, output: torch.Tensor) -> None:
        """Show this view to the autograd functions behind `output` too, such as a differentiable all-gather."""
        pending: list[Any] = [output.grad_fn]
        visited = set()
        while pending:
            node = pending.pop()
            if node is None or node in visited:
                continue
            visited.add(node)
            pending.extend(child for child, _ in node.next_functions)
            if hasattr(node, "apply"):  # it is written in Python
                node.apply = self.applied()(node.apply)


@functools.cache
def _group_of_one() -> dist.ProcessGroup:
    bindings: Any = torch._C._distributed_c10d
    group: dist.ProcessGroup = bindings.ProcessGroup(0, 1)
    backend = bindings.FakeProcessGroup._create_internal(0, 1)  # it copies inputs to outputs, as is right for one rank
    group._set_default_backend(group.BackendType.CUSTOM)
    for device in ("cpu", "cuda"):
        group._register_backend(torch.device(device), group.BackendType.CUSTOM, backend)
    return group


class _ThreadState(threading.local):
    view: RankView | None = None


_thread = _ThreadState()


class _ViewGroup:
    """Takes the place of the default process group. It cannot communicate, since ranks do not read in lockstep."""

    def __init__(self, view: RankView) -> None:
        self._view = view

    def rank(self) -> int | None:
        return self._view.rank

    def size(self) -> int:
        self._view.world_size_was_read = True
        return self._view.world_size

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):
            raise AttributeError(name)
        self._reject_communication()

    def __hash__(self) -> int:
        self._reject_communication()  # some collectives first look the group up in PyTorch's tables

    def _reject_communication(self) -> NoReturn:
        raise TaskError(self._view.refusal)


class _ViewGroupTable:
    """Wraps `c10d._world`. Patching `dist.get_rank` instead would miss code that has imported it by name."""

    def __init__(self, table: Any) -> None:
        object.__setattr__(self, "_wrapped", table)

    def __getattr__(self, name: str) -> Any:
        view = _thread.view
        if isinstance(view, GroupView):
            if name == "default_pg":
                return view.group
            if name == "pg_map" and view.group_was_used:
                return {**self._wrapped.pg_map, _group_of_one(): ("fake", None)}
            if name == "pg_group_ranks" and view.group_was_used:
                return {**self._wrapped.pg_group_ranks, _group_of_one(): {0: 0}}
        elif name == "default_pg" and view is not None:
            view.was_read = True
            if view.rank is not None:
                return _ViewGroup(view)
        return getattr(self._wrapped, name)

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(self._wrapped, name, value)


class _Hooks:
    """Keeps the process-wide patches in place while any thread has a view."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._users = 0
        self._undo = ExitStack()

    def acquire(self) -> None:
        with self._lock:
            self._users += 1
            if self._users == 1:
                self._install()

    def release(self) -> None:
        with self._lock:
            self._users -= 1
            if self._users == 0:
                self._undo.close()

    def _install(self) -> None:
        environ_class = type(os.environ)
        get_variable = environ_class.__getitem__
        barrier = dist.barrier
        get_default_group = c10d._get_default_group

        def get_variable_in_view(environ: Any, name: Any) -> Any:
            view = _thread.view
            if view is None or name not in ("RANK", "WORLD_SIZE"):
                return get_variable(environ, name)
            view.was_read = True
            if view.rank is None:
                return get_variable(environ, name)
            if name == "RANK":
                return str(view.rank)
            view.world_size_was_read = True
            return str(view.world_size)

        def barrier_in_view(*args: Any, **kwargs: Any) -> Any:
            if _thread.view is None or _thread.view.rank is None:
                return barrier(*args, **kwargs)
            return None

        def get_default_group_in_view() -> dist.ProcessGroup:
            view = _thread.view
            if not isinstance(view, GroupView):
                return get_default_group()
            view.group_was_used = True
            return view.group or _group_of_one()

        self._replace(c10d, "_get_default_group", get_default_group_in_view)
        self._replace(environ_class, "__getitem__", get_variable_in_view)
        self._replace(dist, "barrier", barrier_in_view)
        self._replace(c10d, "_world", _ViewGroupTable(c10d._world))

    def _replace(self, owner: Any, name: str, value: Any) -> None:
        self._undo.callback(setattr, owner, name, getattr(owner, name))
        setattr(owner, name, value)


_hooks = _Hooks()
