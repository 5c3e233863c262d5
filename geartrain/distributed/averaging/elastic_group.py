"""A process group that is rebuilt when a worker is lost.

A collective that includes a lost worker eventually fails on all others. Each survivor then posts to the control log
that it has aborted. At the first entry by which all survivors have done so, they form a new group and retry.

A worker that is lost near the end of a collective may fail it on only some of the others. So that those do not retry it
against the next collective of the rest, the workers can first confirm to each other that it has completed.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import TypeVar
from weakref import WeakKeyDictionary

import torch.distributed as dist

from geartrain.perf.capture.compute_accounting import uncharged
from geartrain.training.core.context import Context
from geartrain.training.core.control_plane import MEMBERSHIP_LOG_NAME, CoordinationMessage, WorkerLost

_Result = TypeVar("_Result")

_num_groups: WeakKeyDictionary[Context, int] = WeakKeyDictionary()


@dataclass(frozen=True)
class _CollectiveVote(CoordinationMessage):
    """Whether a collective of the `ElasticGroup` with this index has completed on `rank`, or was aborted."""

    rank: int
    index: int
    completed: bool


class ElasticGroup:
    """The process group of the surviving workers. All workers must construct it at the same point.

    Attributes:
        ranks: Workers not yet found to be lost.
        group: Process group of `ranks`.
    """

    def __init__(self, ctx: Context) -> None:
        self._ctx = ctx
        self.ranks = tuple(range(ctx.num_workers))
        self.group: dist.ProcessGroup = ctx.workers
        self._coordination_log = None
        if ctx.control_plane.elastic:
            self._coordination_log = ctx.control_plane.open_coordination_log(MEMBERSHIP_LOG_NAME)
            # A rebuild aborts the group, so it must not be one that other code uses. NCCL would not raise.
            self.group = ctx.group(self.ranks, gloo=True) or ctx.workers
        self._entries: deque[CoordinationMessage] = deque()
        self._alive = set(self.ranks)
        self._aborted: set[int] = set()
        self._completed: set[int] = set()
        self._index = _num_groups.get(ctx, 0)  # a worker's groups share the log
        _num_groups[ctx] = self._index + 1

    @property
    def has_all_workers(self) -> bool:
        """Whether no worker has been lost."""
        return len(self.ranks) == self._ctx.num_workers

    def run_with_retry(self, operation: Callable[[], _Result], *, confirm: bool = False) -> _Result:
        """Return the result of the collective `operation`, retrying on a new group if a worker is lost.

        Args:
            confirm: Also retry if it failed only on other workers. This waits for them, like a barrier.
        """
        if self._coordination_log is None:
            return operation()
        while True:
            try:
                result = operation()
            except RuntimeError:
                pass
            else:
                if not confirm or self._all_completed():
                    return result
            self._rebuild_group()  # Outside `except`: the error keeps the failed operation's connections open.

    def _all_completed(self) -> bool:
        """Report a completed operation, and return whether it has completed on all survivors."""
        with uncharged():
            self._vote(completed=True)
            while not self._aborted and not self._alive.issubset(self._completed):
                self._process_next_entry()
        self._completed.clear()
        return not self._aborted

    def _rebuild_group(self) -> None:
        """Agree on the survivors and create their process group."""
        ctx = self._ctx
        with uncharged():
            ctx.control_plane.abort_group(self.group)
            self._vote(completed=False)
            # All workers read the log in the same order, so they stop at the same entry and agree on the survivors.
            while not self._alive.issubset(self._aborted):
                self._process_next_entry()
            self._aborted.clear()
            self._completed.clear()
            self.ranks = tuple(sorted(self._alive))
            self.group = ctx.group(self.ranks, gloo=True) or self.group

    def _vote(self, *, completed: bool) -> None:
        assert self._coordination_log is not None, "only elastic runs lose workers"
        self._coordination_log.post(_CollectiveVote(self._ctx.rank, self._index, completed))

    def _process_next_entry(self) -> None:
        assert self._coordination_log is not None, "only elastic runs lose workers"
        if not self._entries:
            self._entries.extend(self._coordination_log.wait())
        entry = self._entries.popleft()
        if isinstance(entry, WorkerLost):
            self._alive.discard(entry.rank)
        # A worker that was given up may wake up again.
        elif isinstance(entry, _CollectiveVote) and entry.index == self._index and entry.rank in self._alive:
            votes = self._completed if entry.completed else self._aborted
            votes.add(entry.rank)
