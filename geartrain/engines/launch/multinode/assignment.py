"""Which rank runs in which slot, and on which device."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from geartrain.engines.launch.hosts import Place, own_devices
from geartrain.perf.cluster.placement import ServicePlace


@dataclass(frozen=True)
class Assignment:
    """Of each rank, workers first.

    Attributes:
        slots: the slot that starts it.
        machines: the machine that it is on.
        devices: its CUDA device, as its slot numbers them; None: the CPU.
    """

    slots: tuple[int, ...]
    machines: tuple[int, ...]
    devices: tuple[int | None, ...]


def assign(
    num_workers: int, services: Sequence[ServicePlace], machines: Sequence[int], places: Sequence[Place]
) -> Assignment:
    """Workers take slots in order, and share them evenly where there are more workers.

    A service goes beside its worker if it wants to; otherwise to a machine without workers, else to a slot without one,
    else where it has the fewest neighbours.

    Args:
        machines, places: of each slot.
    """
    num_slots = len(machines)
    slots = [rank if num_workers <= num_slots else rank * num_slots // num_workers for rank in range(num_workers)]
    working = {machines[slot] for slot in slots}
    for service in services:
        if service.beside is not None:
            slots.append(slots[service.beside])
        else:
            slots.append(min(range(num_slots), key=lambda slot: (machines[slot] in working, slots.count(slot), slot)))
    there = tuple(machines[slot] for slot in slots)
    return Assignment(tuple(slots), there, devices_of(num_workers, there, [places[slot].devices for slot in slots]))


def devices_of(num_workers: int, machines: Sequence[int], seen: Sequence[Sequence[str]]) -> tuple[int | None, ...]:
    """A CUDA device for every rank; where there are too few, for workers only; where these lack some, for none.

    Two ranks never share one: NCCL refuses that.

    Args:
        machines, seen: of each rank, its machine and the ids of the devices that it sees.
    """
    devices = own_devices(machines, seen)
    if None in devices:
        devices = (*devices[:num_workers], *(None for _ in devices[num_workers:]))
    return devices if None not in devices[:num_workers] else (None,) * len(devices)
