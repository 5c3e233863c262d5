"""A process group that is rebuilt when a worker is lost.

A collective that includes a lost worker eventually fails on all others. Each survivor then posts to the control log
that it has aborted. At the first entry by which all survivors have done so, they form a new group and retry.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import TypeVar

import torch.distributed as dist

from geartrain.perf.capture.compute_accounting import uncharged
from geartrain.training.core.context import Context
from geartrain.training.core.control_plane import MEMBERSHIP_LOG_NAME, WORKER_LOST, CoordinationMessage

_Result = TypeVar("_Result")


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
            # A rebuild aborts the group, so it must not be one that other code uses.
            self.group = ctx.group(self.ranks) or ctx.workers
        self._entries: deque[CoordinationMessage] = deque()
        self._alive = set(self.ranks)
        self._aborted: set[int] = set()

    @property
    def has_all_workers(self) -> bool:
        """Whether no worker has been lost."""
        return len(self.ranks) == self._ctx.num_workers

    def run_with_retry(self, operation: Callable[[], _Result]) -> _Result:
        """Return the result of the collective `operation`, retrying on a new group if a worker is lost."""
        while True:
            try:
                return operation()
            except RuntimeError:
                if self._coordination_log is None:
                    raise
            self._rebuild_group()  # Outside `except`: the error keeps the failed operation's connections open.

    def _rebuild_group(self) -> None:
        """Agree on the survivors and create their process group."""
        coordination_log = self._coordination_log
        ctx = self._ctx
        assert coordination_log is not None, "only elastic runs lose workers"
        with uncharged():
            ctx.control_plane.abort_group(self.group)
            coordination_log.post(["aborted", ctx.rank])
            # All workers read the log in the same order, so they stop at the same entry and agree on the survivors.
            while not self._alive.issubset(self._aborted):
                if not self._entries:
                    self._entries.extend(coordination_log.wait())
                kind, rank = self._entries.popleft()
                if kind == WORKER_LOST:
                    self._alive.discard(rank)
                else:
                    self._aborted.add(rank)
            self._aborted.clear()
            self.ranks = tuple(sorted(self._alive))
            self.group = ctx.group(self.ranks) or self.group
