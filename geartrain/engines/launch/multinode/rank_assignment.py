"""Assigns ranks to CUDA devices and to the parent processes that a launcher such as torchrun started."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from geartrain.engines.launch.host_discovery import HostInfo, assign_exclusive_devices
from geartrain.perf.cluster.placement import ServicePlacement


@dataclass(frozen=True)
class RankAssignment:
    """The parent process, machine and device of each rank, with workers first.

    Attributes:
        launcher_slot_by_rank: Index of the launcher-started process that starts the rank.
        machine_by_rank: Index of the rank's machine.
        cuda_index_by_rank: CUDA index as seen by that process, or None for the CPU.
    """

    launcher_slot_by_rank: tuple[int, ...]
    machine_by_rank: tuple[int, ...]
    cuda_index_by_rank: tuple[int | None, ...]


def assign_ranks(
    num_workers: int, services: Sequence[ServicePlacement], machines: Sequence[int], host_infos: Sequence[HostInfo]
) -> RankAssignment:
    """Assign workers to launcher-started processes in order, sharing them evenly if there are more workers.

    A colocated service takes its worker's slot. Other services prefer a node without workers, then the slot with the
    fewest ranks.

    Args:
        machines, host_infos: Node index and host information of each slot.
    """
    num_slots = len(machines)
    slots = [rank if num_workers <= num_slots else rank * num_slots // num_workers for rank in range(num_workers)]
    worker_nodes = {machines[slot] for slot in slots}
    for service in services:
        if service.colocated_with is not None:
            slots.append(slots[service.colocated_with])
        else:
            slots.append(
                min(range(num_slots), key=lambda slot: (machines[slot] in worker_nodes, slots.count(slot), slot))
            )
    rank_nodes = tuple(machines[slot] for slot in slots)
    return RankAssignment(
        tuple(slots), rank_nodes, assign_devices(num_workers, rank_nodes, [host_infos[slot].devices for slot in slots])
    )


def assign_devices(
    num_workers: int, machines: Sequence[int], visible: Sequence[Sequence[str]]
) -> tuple[int | None, ...]:
    """Assign a CUDA device to every rank or, if too few exist, to the workers only, or else to none.

    Ranks never share a device, because NCCL rejects that.

    Args:
        machines, visible: Node index and visible device IDs of each rank.
    """
    devices = assign_exclusive_devices(machines, visible)
    if None in devices[:num_workers]:
        return (None,) * len(devices)
    if None in devices:
        return devices[:num_workers] + (None,) * (len(devices) - num_workers)
    return devices
