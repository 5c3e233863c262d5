"""Which simulated workers are available, by the events of their nodes."""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping, Sequence

from geartrain.common.units import format_time
from geartrain.core.control_plane import Availability
from geartrain.simulator.cluster.fault_schedule import MembershipChange
from geartrain.simulator.simulated.state import SimulationState


class SimulatedAvailability(Availability):
    """Follows the fault schedule. All workers share one."""

    def __init__(self, simulation: SimulationState) -> None:
        self._simulation = simulation
        placement = simulation.placement
        self.detection_seconds = placement.cluster.recovery.detect / placement.cluster.event_time_scale
        self._ranks_by_node: dict[int, list[int]] = {}
        for rank in range(placement.num_workers):
            self._ranks_by_node.setdefault(placement.node(rank), []).append(rank)
        self._changes = simulation.fault_schedule.membership_changes()
        self._upcoming: deque[MembershipChange] = deque()
        self._deaths: dict[int, float] = {}
        self._absent: dict[int, MembershipChange | None] = {}  # with the reason
        for node in simulation.fault_schedule.nodes_absent_at_start():
            self._absent.update(dict.fromkeys(self._ranks_by_node.get(node, ())))
        self._advance(0.0)
        self.absent_at_start = frozenset(self._absent)
        self._deaths.clear()

    def absent(self) -> set[int]:
        self._catch_up()
        return set(self._absent)

    def last_deaths(self) -> Mapping[int, float]:
        self._catch_up()
        return self._deaths

    def next_arrival(self) -> tuple[float, Sequence[int]] | None:
        self._catch_up()
        index = 0
        while (change := self._peek(index)) is not None:
            if change.kind == "joins" and change.node in self._ranks_by_node:
                return change.time, self._ranks_by_node[change.node]
            index += 1
        return None

    def lost_workers(self) -> dict[int, str]:
        """Return why each worker is absent whose node has died."""
        lost = {}
        for rank, change in sorted(self._absent.items()):
            if change is not None and change.kind == "dies":
                name = self._simulation.placement.cluster.node_name(change.node)
                lost[rank] = f"was lost with {name} at t = {format_time(change.time)}"
        return lost

    def _catch_up(self) -> None:
        self._advance(self._simulation.scheduler.run_earlier_events().now)

    def _advance(self, now: float) -> None:
        while (change := self._peek(0)) is not None and change.time <= now:
            self._upcoming.popleft()
            for rank in self._ranks_by_node.get(change.node, ()):
                if change.kind == "joins":
                    self._absent.pop(rank, None)
                    continue
                self._absent[rank] = change
                if change.kind == "dies":
                    self._deaths[rank] = change.time

    def _peek(self, index: int) -> MembershipChange | None:
        while len(self._upcoming) <= index:
            change = next(self._changes, None)
            if change is None:
                return None
            self._upcoming.append(change)
        return self._upcoming[index]
