"""All machines of a launch look at themselves and at each other."""

from __future__ import annotations

import json
import statistics
import time
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from typing import Any

from geartrain.engines.doctor.machine import Machine, asked_interface, this_machine
from geartrain.engines.doctor.problems import problems
from geartrain.engines.doctor.wires import Door, Listener, knock, rates
from geartrain.engines.launch.environment import Launched
from geartrain.engines.launch.hosts import Together, meet
from geartrain.perf.cluster.round_robin import rounds

_PATIENCE = 60.0  # seconds that machines wait for each other; chosen
_KEY = "geartrain/engines/doctor"
_ASKS = 5  # readings of a clock; chosen


@dataclass(frozen=True)
class Findings:
    """What was found.

    Attributes:
        together: the processes of the launch.
        machines: in the order of their first ranks.
        unreached, rates: see `problems`.
    """

    together: Together
    machines: tuple[Machine, ...]
    unreached: Mapping[tuple[int, int], str]
    rates: Mapping[tuple[int, int], float]

    @property
    def problems(self) -> list[str]:
        """A line for each."""
        return problems(self.machines, self.unreached, self.rates)

    def as_json(self) -> dict[str, Any]:
        """For programs; rates in bytes per second."""
        return {
            "processes": self.together.launched.size,
            "launcher": self.together.launched.launcher,
            "machines": [asdict(machine) for machine in self.machines],
            "unreached": [{"from": a, "to": b, "why": why} for (a, b), why in self.unreached.items()],
            "bandwidths": [{"from": a, "to": b, "bandwidth": rate} for (a, b), rate in self.rates.items()],
            "problems": self.problems,
        }


def examine(launched: Launched) -> Findings | None:
    """What was found, on the first process; None on the others. All processes of the launch call it."""
    asked = asked_interface()
    store, together = meet(launched, _PATIENCE)
    rank, there, found = launched.rank, together.machines, None
    if there.index(there[rank]) == rank:  # one process looks after each machine
        found = _Examination(store, together, there[rank], asked).run()
    if rank:
        store.set(f"{_KEY}/left/{rank}", "")
    for other in range(1, 1 if rank else launched.size):
        store.get(f"{_KEY}/left/{other}")  # the store may be this process's, and ends with it
    return found


class _Examination:
    """One machine's part; machines leave what they find in the store, which works even where little else does."""

    def __init__(self, store: Any, together: Together, at: int, asked: str) -> None:
        self._store, self._together, self._at, self._asked = store, together, at, asked
        self._number = together.num_machines

    def run(self) -> Findings | None:
        machine = replace(this_machine(self._together, self._asked), ahead=self._ahead())
        with Listener(machine.address) as listener:
            doors = [Door(*door) for door in self._all("door", [listener.door.address, listener.door.port])]
            others = [at for at in range(self._number) if at != self._at]
            answers = dict(zip(others, knock([doors[at] for at in others]), strict=True))
            found = self._all("answers", answers)
            unreached = {
                (source, int(target)): why for source, said in enumerate(found) for target, why in said.items() if why
            }
            measured = self._measure(doors, unreached)
            machines = tuple(_machine(said) for said in self._all("machine", asdict(machine)))
        return None if self._at else Findings(self._together, machines, unreached, measured)

    def _measure(self, doors: Sequence[Door], unreached: Mapping[tuple[int, int], str]) -> dict[tuple[int, int], float]:
        """Rates of all pairs, round by round."""
        found: dict[tuple[int, int], float] = {}
        for number, pairs in enumerate(rounds(self._number)):
            own: list[Any] = []
            for pair in pairs:
                # The one that gets through begins; bytes go both ways over its connections.
                a, b = pair if pair not in unreached else pair[::-1]
                if a == self._at and (a, b) not in unreached:
                    there, back = rates(doors[b])
                    own += [[a, b, there], [b, a, back]]
            for said in self._all(f"rates/{number}", own):
                found.update({(a, b): rate for a, b, rate in said})
        return dict(sorted(found.items()))

    def _all(self, what: str, own: Any) -> list[Any]:
        """What each machine says, once all have."""
        self._store.set(f"{_KEY}/{what}/{self._at}", json.dumps(own))
        return [json.loads(self._store.get(f"{_KEY}/{what}/{at}")) for at in range(self._number)]

    def _ahead(self) -> float:
        """Seconds by which this machine's clock is ahead of the first one's: the median, half of a round trip off."""
        if self._at == 0:
            for at in range(1, self._number):
                for ask in range(_ASKS):
                    self._store.get(f"{_KEY}/ask/{at}/{ask}")
                    self._store.set(f"{_KEY}/time/{at}/{ask}", repr(time.time()))
            return 0.0
        found = []
        for ask in range(_ASKS):
            begin = time.time()
            self._store.set(f"{_KEY}/ask/{self._at}/{ask}", "")
            there = float(self._store.get(f"{_KEY}/time/{self._at}/{ask}"))
            found.append((begin + time.time()) / 2 - there)
        return statistics.median(found)


def _machine(said: dict[str, Any]) -> Machine:
    return Machine(**{**said, "ports": tuple(said["ports"]), "devices": tuple(said["devices"])})
