"""Where the processes of a launch are: on which machines, with which devices, and by which interface they meet.

Launchers differ in what they say of it, and some say nothing, so processes tell each other through a store.
"""

from __future__ import annotations

import json
import os
import socket
import struct
import sys
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass
from datetime import timedelta
from functools import cached_property
from pathlib import Path
from typing import Any

import torch
from torch.distributed.rendezvous import rendezvous

from geartrain.common.errors import ConfigurationError
from geartrain.engines.launch.environment import Launched
from geartrain.engines.launch.loopback import DEVICE, HOST, AddressedStore, stay_on_host

PATIENCE = 300.0  # seconds that processes wait for each other at the start; PyTorch's own default
_ADDRESS_OF_INTERFACE = 0x8915  # SIOCGIFADDR
_PLACES = "geartrain/places"


@dataclass(frozen=True)
class Place:
    """What a process says of where it is.

    Attributes:
        machine: the same text for all processes that reach each other on the loopback device, and no others.
        name: of the machine, for people.
        devices: ids of the CUDA devices that the process sees, in its order.
        address: by which it reaches the first process; "" for that one.
    """

    machine: str
    name: str
    devices: tuple[str, ...] = ()
    address: str = ""


def this_place(address: str = "") -> Place:
    """Of this process."""
    name = socket.gethostname()
    # Pods and emulated machines share a kernel, and copies of a virtual machine share its boot id.
    parts = [name, *_text(Path("/proc/sys/kernel/random/boot_id")), *_link(Path("/proc/self/ns/net"))]
    return Place("/".join(parts), name, _devices(), address)


def _text(path: Path) -> list[str]:
    return [path.read_text().strip()] if path.exists() else []


def _link(path: Path) -> list[str]:
    return [os.readlink(path)] if path.exists() else []


def _devices() -> tuple[str, ...]:
    if not torch.cuda.is_available():
        return ()
    return tuple(str(torch.cuda.get_device_properties(index).uuid) for index in range(torch.cuda.device_count()))


@dataclass(frozen=True)
class Together:
    """All processes of a launch, as each of them knows after `meet`."""

    launched: Launched
    places: tuple[Place, ...]

    @cached_property
    def machines(self) -> tuple[int, ...]:
        """The machine of each rank, numbered in the order of their first ranks."""
        ids = list(dict.fromkeys(place.machine for place in self.places))
        return tuple(ids.index(place.machine) for place in self.places)

    @property
    def num_machines(self) -> int:
        return max(self.machines) + 1

    @cached_property
    def devices(self) -> tuple[int | None, ...]:
        """For each rank the CUDA device that is its own, as it numbers them; None where too few are seen."""
        return own_devices(self.machines, [place.devices for place in self.places])

    @property
    def on_devices(self) -> bool:
        """Whether each rank has a CUDA device of its own."""
        return None not in self.devices

    def variables(self) -> dict[str, str]:
        """What torchrun would have set."""
        rank, machine = self.launched.rank, self.machines[self.launched.rank]
        mates = [other for other, there in enumerate(self.machines) if there == machine]
        local = {"LOCAL_RANK": str(mates.index(rank)), "LOCAL_WORLD_SIZE": str(len(mates))}
        return {**local, **self.launched.variables()}

    def __str__(self) -> str:
        """One line: what was found."""
        size, machines = self.launched.size, self.num_machines
        where = f"on {machines} machines" if machines > 1 else f"on {self.places[0].name}"
        return f"{size} process{'es' * (size > 1)} {where}, started by {self.launched.launcher}; {self._computing()}"

    def _computing(self) -> str:
        if self.on_devices:
            return "each has a CUDA device of its own"
        if not any(place.devices for place in self.places):
            return "no CUDA device is visible, so all compute on the CPU"
        machine = self.machines[self.devices.index(None)]
        mates = [place for place, there in zip(self.places, self.machines, strict=True) if there == machine]
        seen = len({device for place in mates for device in place.devices})
        return (
            f"the {len(mates)} of {mates[0].name} see {seen} CUDA device(s) together, so all compute on the CPU; start "
            "as many processes on each machine as it has devices"
        )


def own_devices(machines: Sequence[int], seen: Sequence[Sequence[str]]) -> tuple[int | None, ...]:
    """A device for each rank that no other rank of its machine has, as the rank numbers those it sees.

    Whether each process sees all devices of its machine (torchrun, Ray Train) or its own only (srun --gpus-per-task)
    makes no difference.
    """
    taken: set[tuple[int, str]] = set()
    found: list[int | None] = []
    for machine, devices in zip(machines, seen, strict=True):
        index = next((i for i, device in enumerate(devices) if (machine, device) not in taken), None)
        if index is not None:
            taken.add((machine, devices[index]))
        found.append(index)
    return tuple(found)


def meet(launched: Launched, patience: float = PATIENCE) -> tuple[Any, Together]:
    """(a store that all processes of the launch share, where they are). All of them call it.

    ConfigurationError, with who is missing, when they do not meet within `patience` seconds.
    """
    os.environ.update(launched.variables())
    try:
        store = _store(launched, timedelta(seconds=patience))
    except (RuntimeError, OSError) as error:
        raise ConfigurationError(_unreached(launched, error)) from error
    place = this_place("" if launched.rank == 0 else own_address(launched.address, launched.port))
    store.set(f"{_PLACES}/{launched.rank}", json.dumps(asdict(place)))
    if launched.rank == 0:
        store.set(_PLACES, json.dumps([_wait_for(store, launched, rank) for rank in range(launched.size)]))
    places = [Place(**{**said, "devices": tuple(said["devices"])}) for said in json.loads(store.get(_PLACES))]
    together = Together(launched, tuple(places))
    os.environ.update(together.variables())
    return store, together


def _store(launched: Launched, patience: timedelta) -> Any:
    """The launcher's store, or one that the first process keeps: on the loopback device if all are on this machine."""
    if launched.address == HOST and os.environ.get("TORCHELASTIC_USE_AGENT_STORE") != "True":
        first = launched.rank == 0
        return AddressedStore(HOST, launched.port, launched.size, first, timeout=patience, multi_tenant=True)
    return next(iter(rendezvous("env://", launched.rank, launched.size, timeout=patience)))[0]


def _wait_for(store: Any, launched: Launched, rank: int) -> Any:
    try:
        return json.loads(store.get(f"{_PLACES}/{rank}"))
    except RuntimeError as error:
        raise ConfigurationError(
            f"process {rank} of {launched.size} did not come; its own output, or its launcher's, may say why.\n"
            f"  it has to reach {launched.address}, port {launched.port}, from its machine"
        ) from error


def _unreached(launched: Launched, error: Exception) -> str:
    where = f"{launched.address}, port {launched.port}"
    if launched.rank == 0:
        return (
            f"the first of {launched.size} processes cannot listen on {where}: {_first_line(error)}\n"
            "  set MASTER_ADDR to a name or address of this machine, and MASTER_PORT to a free port, for all processes"
        )
    return (
        f"process {launched.rank} of {launched.size}, on {socket.gethostname()}, cannot reach the first one at "
        f"{where}: {_first_line(error)}\n"
        "  see that the first process runs, that its name means the same address on all machines, and that no firewall "
        "closes the port; MASTER_ADDR and MASTER_PORT choose another"
    )


def _first_line(error: Exception) -> str:
    return str(error).partition("\n")[0]


def listen_where_needed(together: Together) -> None:
    """Let groups of this process listen where the others are, unless the environment names an interface."""
    if together.num_machines == 1:
        stay_on_host()
    elif interface := interface_to_others(together):
        # NCCL has rules of its own, which know InfiniBand; gloo would take what the machine's name means.
        # The loopback device may be left from a run on this machine alone, and leads to no other one.
        for name in ("GLOO_SOCKET_IFNAME", "TP_SOCKET_IFNAME"):
            if os.environ.get(name, DEVICE) == DEVICE:
                os.environ[name] = interface
        if os.environ.get("NCCL_SOCKET_IFNAME") == DEVICE:
            del os.environ["NCCL_SOCKET_IFNAME"]


def interface_to_others(together: Together) -> str | None:
    """The interface by which this machine reaches the first one, or, on that, another."""
    rank, machines = together.launched.rank, together.machines
    if machines[rank] != machines[0]:
        return interface_of(together.places[rank].address)
    other = next(place for place, machine in zip(together.places, machines, strict=True) if machine != machines[0])
    return interface_of(own_address(other.address, together.launched.port)) if other.address else None


def own_address(host: str, port: int) -> str:
    """The address that this machine's packets to a host bear; "" where there is no way to it."""
    with suppress(OSError), socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        probe.connect((host, port))  # sends nothing
        return str(probe.getsockname()[0])
    return ""


def interface_of(address: str) -> str | None:
    """The interface that has an IPv4 address."""
    return next((name for name, own in interfaces().items() if own == address and name != DEVICE), None)


def interfaces() -> dict[str, str]:
    """The interfaces of this machine that have an IPv4 address, with the first of them."""
    if sys.platform != "linux":
        return {}
    import fcntl

    found = {}
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        for _, name in socket.if_nameindex():
            with suppress(OSError):
                answer = fcntl.ioctl(probe, _ADDRESS_OF_INTERFACE, struct.pack("256s", name.encode()))
                found[name] = socket.inet_ntoa(answer[20:24])
    return found
