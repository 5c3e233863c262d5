"""The ledger of simulated ranks: a list that all share, in the order of virtual time."""

from __future__ import annotations

from dataclasses import dataclass, field

from geartrain.engines.simulated.core.scheduler import Event, Kernel
from geartrain.engines.simulated.fabric import Fabric
from geartrain.training.core.control_plane import LOST, Entry, Ledger


def _more() -> Event:
    return Event("the others to come to the same point of the run")


@dataclass
class Page:
    """The entries of one ledger, and what happens when there is one more."""

    entries: list[Entry] = field(default_factory=list)
    more: Event = field(default_factory=_more)

    def add(self, kernel: Kernel, entry: Entry) -> None:
        """There is one more, now."""
        self.entries.append(entry)
        happened, self.more = self.more, _more()
        kernel.fire(happened)


def page_of(fabric: Fabric, name: str) -> Page:
    """The page of a ledger, from the run's begin on."""
    if name not in fabric.pages:
        known = fabric.lost if fabric.kernel.now >= fabric.known_at else ()
        fabric.pages[name] = Page([[LOST, rank] for rank in known])
    page: Page = fabric.pages[name]
    return page


class SimulatedLedger(Ledger):
    """See `Ledger`. Entries of the same moment stand in the order in which the ranks had the baton."""

    def __init__(self, fabric: Fabric, name: str) -> None:
        self._fabric, self._name, self._read = fabric, name, 0
        self._page = page_of(fabric, name)

    def post(self, entry: Entry) -> None:
        kernel = self._fabric.kernel
        kernel.sync()
        self._page.add(kernel, entry)

    def read(self) -> list[Entry]:
        self._fabric.kernel.sync()
        found = self._page.entries[self._read :]
        self._read += len(found)
        return found

    def wait(self) -> list[Entry]:
        while not (found := self.read()):
            self._fabric.wait(self._page.more, None, self._name)
        return found
