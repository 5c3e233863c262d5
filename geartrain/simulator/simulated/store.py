"""A `torch.distributed` key-value store that blocks in virtual time."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import timedelta
from typing import Any

import torch.distributed as dist

from geartrain.common.torch_compat import Store
from geartrain.simulator.simulated.discrete_event.scheduler import SimEvent
from geartrain.simulator.simulated.state import SimulationState

_DEFAULT_TIMEOUT = timedelta(minutes=5)


class SimulatedStore(Store):
    """Key-value store shared by all ranks of a run. Reads and writes take no virtual time.

    Args:
        simulation: The simulation whose clock is used for waits.
    """

    def __init__(self, simulation: SimulationState) -> None:
        super().__init__()
        self._simulation = simulation
        self._values: dict[str, bytes] = {}
        self._write_events: dict[str, SimEvent] = {}
        self._timeout = _DEFAULT_TIMEOUT

    def set(self, key: str, value: Any) -> None:
        self._simulation.scheduler.depends_on_timing = True
        self._simulation.scheduler.run_earlier_events()
        self._values[key] = _to_bytes(value)
        write_event = self._write_events.pop(key, None)
        if write_event is not None:
            self._simulation.scheduler.fire_event(write_event)

    def get(self, key: str, timeout: timedelta | None = None) -> bytes:
        self.wait([key], timeout)
        return self._values[key]

    def add(self, key: str, amount: int) -> int:
        self._simulation.scheduler.run_earlier_events()
        if not amount:
            self._simulation.scheduler.count_failed_poll(f"polling the counter {key!r} of the store")
        total = int(self._values.get(key, b"0")) + amount
        self.set(key, str(total))
        return total

    def compare_set(self, key: str, expected: Any, desired: Any) -> bytes:
        self._simulation.scheduler.run_earlier_events()
        current = self._values.get(key)
        if current == _to_bytes(expected) or (current is None and not _to_bytes(expected)):
            self.set(key, desired)
            return _to_bytes(desired)
        self._simulation.scheduler.count_failed_poll(f"polling for another value of {key!r} in the store")
        return _to_bytes(expected) if current is None else current

    def append(self, key: str, value: Any) -> None:
        self.set(key, self._values.get(key, b"") + _to_bytes(value))

    def check(self, keys: Sequence[str]) -> bool:
        scheduler = self._simulation.scheduler
        scheduler.run_earlier_events()
        missing = [key for key in keys if key not in self._values]
        if missing:
            scheduler.back_off_polling(f"checks the store for {missing[0]!r}")
            return all(key in self._values for key in keys)
        return True

    def wait(self, keys: Sequence[str], timeout: timedelta | None = None) -> None:
        scheduler = self._simulation.scheduler
        deadline = scheduler.run_earlier_events().now + (timeout or self._timeout).total_seconds()
        for key in keys:
            while key not in self._values:
                write_event = self._write_events.setdefault(key, SimEvent(f"key {key!r} of the store"))
                if not self._simulation.wait(
                    write_event, None, "store", None if timeout == timedelta.max else deadline
                ):
                    raise dist.DistStoreError(f"waited {timeout or self._timeout} of virtual time for key {key!r}")

    def delete_key(self, key: str) -> bool:
        self._simulation.scheduler.run_earlier_events()
        return self._values.pop(key, None) is not None

    def num_keys(self, prefix: str = "") -> int:
        self._simulation.scheduler.run_earlier_events()
        self._simulation.scheduler.count_failed_poll("polling the store's key count")
        return sum(key.startswith(prefix) for key in self._values)

    def set_timeout(self, timeout: timedelta) -> None:
        self._timeout = timeout

    @property
    def timeout(self) -> timedelta:
        return self._timeout


def _to_bytes(value: Any) -> bytes:
    return value.encode() if isinstance(value, str) else bytes(value)
