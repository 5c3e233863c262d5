"""What a rank in a process of its own uses of the simulated world from afar: queues, ledgers, packets, its log."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from typing import Any

from geartrain.engines.simulated.datagrams import SimulatedDatagrams
from geartrain.engines.simulated.fabric import Fabric, RankState
from geartrain.engines.simulated.lanes import Changes, SimulatedQueue
from geartrain.engines.simulated.ledger import SimulatedLedger
from geartrain.perf.trace.log import RankLog, Span, StepMark
from geartrain.training.core.datagrams import Packets


class Objects:
    """What one rank has made, by numbers that the rank has given.

    Args:
        fabric: of the run.
        state: of the rank.
    """

    def __init__(self, fabric: Fabric, state: RankState) -> None:
        changes = Changes(fabric)
        self._made: dict[int, Any] = {}
        self._kinds: dict[str, Callable[..., Any]] = {
            "changes": lambda: RemoteChanges(changes),
            "queue": lambda: SimulatedQueue(changes),
            "ledger": lambda name: SimulatedLedger(fabric, name),
            "packets": lambda name: PacketsFromAfar(SimulatedDatagrams(fabric, name, state.rank)),
            "log": lambda: LogFromAfar(fabric, state),
        }

    def make(self, number: int, kind: str, arguments: Sequence[Any]) -> None:
        """Make a thing of a kind that the rank will call by this number."""
        self._made[number] = self._kinds[kind](*arguments)

    def call(self, number: int, method: str, arguments: Sequence[Any]) -> Any:
        """Call a method of a thing, as the calling activity."""
        return getattr(self._made[number], method)(*arguments)


class RemoteChanges:
    """See `Changes`; whoever waits says what it has seen, since others may get on between its looks."""

    def __init__(self, changes: Changes) -> None:
        self._changes = changes

    def seen(self) -> int:
        """How often something has changed so far."""
        self._changes.kernel.sync()
        return self._changes.count

    def notify(self) -> None:
        self._changes.kernel.sync()
        self._changes.notify()

    def wait(self, seen: int, deadline: float | None) -> bool:
        """Stand still until something has changed since `seen`; False if the deadline came first."""
        return self._changes.count != seen or self._changes.wait(deadline, "any of several")


class PacketsFromAfar:
    """See `Datagrams`; an operation begins and ends with a call each."""

    def __init__(self, datagrams: SimulatedDatagrams) -> None:
        self._datagrams = datagrams
        self._operation: AbstractContextManager[None] | None = None

    def send(self, targets: Sequence[int], packets: Packets) -> None:
        self._datagrams.send(targets, packets)

    def receive(self, deadline: float | None, enough: int) -> list[Packets]:
        return self._datagrams.receive(deadline, enough)

    def begin(self, kind: str, size: int, ranks: Sequence[int]) -> None:
        self._operation = self._datagrams.operation(kind, size, ranks)
        self._operation.__enter__()

    def end(self) -> None:
        assert self._operation is not None, "an operation ends that has begun"
        self._operation.__exit__(None, None, None)


class LogFromAfar:
    """What the rank writes down, and what is written down for it."""

    def __init__(self, fabric: Fabric, state: RankState) -> None:
        self._fabric, self._state = fabric, state

    def span(self, span: Span) -> None:
        self._state.log.spans.append(span)

    def count(self, name: str, value: float) -> None:
        counts = self._state.log.counts
        counts[name] = counts.get(name, 0.0) + value

    def begin_step(self, step: int, values: dict[str, Any]) -> None:
        self._state.step = step
        self._state.log.steps.append(StepMark(step, self._fabric.kernel.me().now, values=values))

    def end_step(self, values: dict[str, Any]) -> None:
        mark = self._state.log.steps[-1]
        mark.end = self._fabric.kernel.me().now
        mark.values.update(values)

    def written(self) -> RankLog:
        return self._state.log

    def link_bytes(self) -> dict[str, float]:
        """See `ControlPlane.link_bytes`."""
        return self._fabric.link_bytes()
