"""The control log of simulated ranks: a shared list, ordered by virtual time."""

from __future__ import annotations

from dataclasses import dataclass, field

from geartrain.engines.simulated.core.scheduler import Scheduler, SimEvent
from geartrain.engines.simulated.fabric import Fabric
from geartrain.training.core.control_plane import WORKER_LOST, ControlEntry, ControlLog


def _new_append_event() -> SimEvent:
    return SimEvent("the others to come to the same point of the run")


@dataclass
class ControlLogBuffer:
    """The entries of one control log, and an event that fires on the next append."""

    entries: list[ControlEntry] = field(default_factory=list)
    appended: SimEvent = field(default_factory=_new_append_event)

    def add(self, scheduler: Scheduler, entry: ControlEntry) -> None:
        """Append an entry and wake the waiting readers."""
        self.entries.append(entry)
        event, self.appended = self.appended, _new_append_event()
        scheduler.fire(event)


def get_log_buffer(fabric: Fabric, name: str) -> ControlLogBuffer:
    """Return the shared buffer of the named control log, creating it on first use."""
    if name not in fabric.control_logs:
        detected_losses = fabric.lost_ranks if fabric.scheduler.now >= fabric.loss_detected_at else ()
        fabric.control_logs[name] = ControlLogBuffer([[WORKER_LOST, rank] for rank in detected_losses])
    buffer: ControlLogBuffer = fabric.control_logs[name]
    return buffer


class SimulatedControlLog(ControlLog):
    """A simulated rank's view of a control log. Simultaneous entries are in scheduling order."""

    def __init__(self, fabric: Fabric, name: str) -> None:
        self._fabric, self._name, self._num_read = fabric, name, 0
        self._buffer = get_log_buffer(fabric, name)

    def post(self, entry: ControlEntry) -> None:
        scheduler = self._fabric.scheduler
        scheduler.sync()
        self._buffer.add(scheduler, entry)

    def read(self) -> list[ControlEntry]:
        self._fabric.scheduler.sync()
        entries = self._buffer.entries[self._num_read :]
        self._num_read += len(entries)
        return entries

    def wait(self) -> list[ControlEntry]:
        while not (entries := self.read()):
            self._fabric.wait(self._buffer.appended, None, self._name)
        return entries
