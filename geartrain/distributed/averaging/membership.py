"""`Members`: the workers that exchange with each other, also after one of them was lost.

An operation with a lost worker breaks on all others, sooner or later. Each then says in a ledger that it is out of it.
At the first entry by which all who are still there have said so, they make a new group, and repeat the operation.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import TypeVar

import torch.distributed as dist

from geartrain.perf.capture.accounting import uncharged
from geartrain.training.core.context import Context
from geartrain.training.core.control_plane import LOST, MEMBERS, Entry

_Result = TypeVar("_Result")


class Members:
    """See the module. All workers make it at the same point.

    Attributes:
        ranks: the workers that are there, as far as an operation has shown.
        group: theirs.
    """

    def __init__(self, ctx: Context) -> None:
        self._ctx = ctx
        self.ranks = tuple(range(ctx.num_workers))
        self._ledger = ctx.control_plane.ledger(MEMBERS) if ctx.control_plane.elastic else None
        own = ctx.group(self.ranks) if self._ledger else None
        self.group: dist.ProcessGroup = own or ctx.workers
        self._entries: deque[Entry] = deque()
        self._present, self._out = set(self.ranks), set[int]()

    @property
    def complete(self) -> bool:
        """Whether nobody is missing."""
        return len(self.ranks) == self._ctx.num_workers

    def together(self, operation: Callable[[], _Result]) -> _Result:
        """What an operation of all members on `group` gives; it is made again when one of them is lost meanwhile."""
        while True:
            try:
                return operation()
            except RuntimeError:
                if self._ledger is None:
                    raise
            self._renew()  # not above: the error holds on to the broken operation, and so to its connections

    def _renew(self) -> None:
        """Go on with those who are there."""
        ledger, ctx = self._ledger, self._ctx
        assert ledger is not None, "without one nobody is lost"
        with uncharged():
            ctx.control_plane.drop(self.group)
            ledger.post(["out", ctx.rank])
            while not self._present <= self._out:
                if not self._entries:
                    self._entries.extend(ledger.wait())
                word, rank = self._entries.popleft()
                if word == LOST:
                    self._present.discard(rank)
                else:
                    self._out.add(rank)
            self._out.clear()
            self.ranks = tuple(sorted(self._present))
            self.group = ctx.group(self.ranks) or self.group
