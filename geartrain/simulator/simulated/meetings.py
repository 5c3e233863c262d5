"""Lets simulated workers pool values, such as their weights, without traffic."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

from geartrain.core.control_plane import Meeting
from geartrain.simulator.simulated.discrete_event.scheduler import SimEvent
from geartrain.simulator.simulated.state import SimulationState
from geartrain.simulator.simulated.tape import JoinMeeting

_T = TypeVar("_T")


class SimulatedMeeting(Meeting):
    """A meeting that all simulated workers share. Get it from `get_meeting`."""

    def __init__(self, simulation: SimulationState, name: str) -> None:
        self._simulation = simulation
        self._name = name
        self._values: dict[int, Any] = {}
        self._complete = SimEvent(f"a meeting with the other workers ({name})")
        self._results: list[Any] = []

    def leave(self, value: Any) -> list[Any] | None:
        self._arrive(value, waits=False)
        return self._ordered_values() if self._complete.done else None

    def wait(self, value: Any, combine: Callable[[list[Any]], _T]) -> _T:
        self._arrive(value, waits=True)
        self._simulation.scheduler.wait(self._complete)
        if not self._results:
            self._results.append(combine(self._ordered_values()))
        result: _T = self._results[0]
        return result

    def _arrive(self, value: Any, *, waits: bool) -> None:
        thread = self._simulation.scheduler.current_thread()
        if thread.tape is not None:
            thread.tape.add(JoinMeeting(self._name, waits))
        if self.first_value is None:
            self.first_value = value
        self._simulation.scheduler.run_earlier_events()
        self._values[thread.state.rank.rank] = value
        self.end_if_complete()

    def end_if_complete(self) -> None:
        """End the meeting if all workers that are alive have arrived."""
        simulation = self._simulation
        num_lost = sum(rank not in self._values for rank in simulation.lost_ranks)
        if len(self._values) + num_lost == simulation.placement.num_workers:
            del simulation.shared_objects_of_type(SimulatedMeeting)[self._name]
            simulation.scheduler.fire_event(self._complete)

    def _ordered_values(self) -> list[Any]:
        return [self._values[rank] for rank in sorted(self._values)]


def get_meeting(simulation: SimulationState, name: str) -> SimulatedMeeting:
    """Return the meeting of this name, which the first worker creates."""
    meetings = simulation.shared_objects_of_type(SimulatedMeeting)
    if name not in meetings:
        meetings[name] = SimulatedMeeting(simulation, name)
    return meetings[name]
