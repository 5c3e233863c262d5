"""What is planned for the links of an emulated network, done to them when its time comes on the host's clock.

down       every packet is dropped; TCP sends again after a while, and waits longer each time
rate r     the shaper lets so much through
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence

from geartrain.perf.cluster.fault_schedule import LinkState, Occurrence, Timetable, link_state


class PlannedLinks:
    """See the module. Nothing happens before `begin`.

    Args:
        timetable: of the cluster; None where nothing is planned.
        set_link: gives a link, by name, another state.
        links: names of all that there are.
    """

    def __init__(
        self, timetable: Timetable | None, set_link: Callable[[str, LinkState], None], links: Sequence[str]
    ) -> None:
        self._timetable, self._set_link, self._links = timetable, set_link, links
        self._coming: Iterator[Occurrence] = iter(())
        self._next: Occurrence | None = None
        self._active: list[Occurrence] = []
        self._origin = 0.0

    def begin(self, now: float) -> None:
        """The program begins: seconds of the timetable count from now, by the monotonic clock."""
        if self._timetable is not None:
            self._origin, self._coming = now, self._timetable.of_links()
            self._next = next(self._coming, None)
            self.advance(now)

    @property
    def due(self) -> float:
        """When something changes next, by the monotonic clock."""
        times = [one.until for one in self._active] + ([self._next.time] if self._next is not None else [])
        return self._origin + min(times, default=math.inf)

    def advance(self, now: float) -> None:
        """Begin and end what is due."""
        if now < self.due:
            return
        now -= self._origin
        changed = [one for one in self._active if one.until <= now]
        self._active = [one for one in self._active if one.until > now]
        while self._next is not None and self._next.time <= now:
            changed.append(self._next)
            if self._next.until > now:
                self._active.append(self._next)
            self._next = next(self._coming, None)
        self._set(changed)

    def end(self) -> None:
        """All links are as they were built: the next run may find the same network."""
        changed, self._active, self._next = self._active, [], None
        self._set(changed)

    def _set(self, changed: Sequence[Occurrence]) -> None:
        for link in self._links:
            if any(_touches(one, link) for one in changed):
                self._set_link(link, link_state(one for one in self._active if _touches(one, link)))


def _touches(one: Occurrence, link: str) -> bool:
    return one.target.links is not None and one.target.links.fullmatch(link) is not None
