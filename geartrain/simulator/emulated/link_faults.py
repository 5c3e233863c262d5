"""Applies scheduled link faults to an emulated network in wall-clock time.

down           every packet is dropped; TCP retransmits with increasing backoff
bandwidth r    the shaper is limited to r
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence

from geartrain.simulator.cluster.fault_schedule import FaultOccurrence, FaultSchedule, LinkState, link_state


class EmulatedLinkFaults:
    """Starts and ends scheduled link faults, once `begin` has been called.

    Args:
        fault_schedule: The cluster's fault schedule, or None.
        set_link: Applies a state to the named link.
        links: Names of all links.
    """

    def __init__(
        self, fault_schedule: FaultSchedule | None, set_link: Callable[[str, LinkState], None], links: Sequence[str]
    ) -> None:
        self._fault_schedule = fault_schedule
        self._set_link = set_link
        self._links = links
        self._upcoming: Iterator[FaultOccurrence] = iter(())
        self._next: FaultOccurrence | None = None
        self._active: list[FaultOccurrence] = []
        self._origin = 0.0

    def begin(self, now: float) -> None:
        """Start the fault schedule, with time zero at `now` on the monotonic clock."""
        if self._fault_schedule is not None:
            self._origin, self._upcoming = now, self._fault_schedule.link_faults()
            self._next = next(self._upcoming, None)
            self.apply_due_faults(now)

    @property
    def next_change_time(self) -> float:
        """Monotonic time at which the next fault starts or ends."""
        times = [fault.until for fault in self._active] + ([self._next.time] if self._next is not None else [])
        return self._origin + min(times, default=math.inf)

    def apply_due_faults(self, now: float) -> None:
        """Start and end the faults that are due at `now`."""
        if now < self.next_change_time:
            return
        now -= self._origin
        changed = [fault for fault in self._active if fault.until <= now]
        self._active = [fault for fault in self._active if fault.until > now]
        while self._next is not None and self._next.time <= now:
            changed.append(self._next)
            if self._next.until > now:
                self._active.append(self._next)
            self._next = next(self._upcoming, None)
        self._update_links(changed)

    def restore_links(self) -> None:
        """Clear all faults, so that the next run can reuse the network."""
        changed = self._active
        self._active = []
        self._next = None
        self._update_links(changed)

    def _update_links(self, changed: Sequence[FaultOccurrence]) -> None:
        for link in self._links:
            if any(_affects_link(fault, link) for fault in changed):
                self._set_link(link, link_state(fault for fault in self._active if _affects_link(fault, link)))


def _affects_link(fault: FaultOccurrence, link: str) -> bool:
    return fault.target.links is not None and fault.target.links.fullmatch(link) is not None
