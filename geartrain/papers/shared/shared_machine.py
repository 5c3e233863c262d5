"""Shared memory, a lock and a barrier for methods whose workers are the cores of one machine."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from torch import Tensor

from geartrain.common.errors import StrategyError
from geartrain.core.context import Context


def several_machines_error(strategy: str, option: str, num_machines: int) -> StrategyError:
    """Return the error for an option that needs shared memory, on a cluster that cannot provide it."""
    return StrategyError(
        f"{strategy}: {option}=true needs all workers on one machine, but they are on {num_machines}.\n"
        f"  use one machine, or leave out {option}"
    )


class SharedMachine:
    """The means by which all workers train one model in shared memory. All workers create it at the same point.

    Args:
        strategy, option: What needs it, for the error.

    Raises:
        StrategyError: If the workers are on several machines.
    """

    def __init__(self, ctx: Context, strategy: str, option: str) -> None:
        if not ctx.workers_share_machine:
            raise several_machines_error(strategy, option, len(set(ctx.nodes[: ctx.num_workers])))
        self._ctx = ctx
        # Rank 0 counts the arrivals at a barrier, and each other worker waits at a gate of its own.
        self._lock, self._arrivals, *self._gates = ctx.semaphores(1 + ctx.num_workers)
        if ctx.rank == 0:
            self._lock.release()

    def zeros_like(self, like: Tensor) -> Tensor:
        """Return zeros that are the same memory on all workers. All must call this in the same order."""
        return self._ctx.tensor_shared_within_node(like, whole_machine=True)

    @contextmanager
    def lock(self) -> Iterator[None]:
        """Let one worker at a time run the enclosed code. If that raises, the lock stays taken, and the run ends."""
        self._lock.acquire()
        yield
        self._lock.release()

    def barrier(self) -> None:
        """Wait until all workers have called this."""
        if self._ctx.rank > 0:
            self._arrivals.release()
            self._gates[self._ctx.rank - 1].acquire()
            return
        for _ in self._gates:
            self._arrivals.acquire()
        for gate in self._gates:
            gate.release()
