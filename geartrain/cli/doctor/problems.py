"""Turns the machine and network measurements of `geartrain doctor` into problem descriptions with fixes."""

from __future__ import annotations

import statistics
from collections.abc import Iterator, Mapping, Sequence

from geartrain.cli.doctor.machine_info import INTERFACE_ENV_VAR, MachineInfo
from geartrain.common.units import format_bandwidth, format_time

_SLOW_LINK_FRACTION = 0.5  # of the median bandwidth (heuristic)
_MAX_CLOCK_SKEW = 0.5  # seconds; more than an NTP-synchronized clock is ever off (heuristic)


def find_problems(
    machines: Sequence[MachineInfo],
    unreachable: Mapping[tuple[int, int], str],
    bandwidths: Mapping[tuple[int, int], float],
) -> list[str]:
    """Return one message for each configuration or network problem.

    Args:
        machines: The configuration of each machine.
        unreachable: Error text for each (source, target) pair that cannot connect.
        bandwidths: Bytes per second for each (source, target) pair.
    """
    return [
        *_interface_problems(machines, unreachable),
        *_port_problems(machines, unreachable),
        *_bandwidth_problems(machines, bandwidths),
        *_version_problems(machines),
        *_clock_problems(machines),
        *_device_problems(machines),
    ]


def _isolated_machines(num_machines: int, unreachable: Mapping[tuple[int, int], str]) -> set[int]:
    """Return the machines that no other machine can reach."""
    return {
        index
        for index in range(num_machines)
        if all((other, index) in unreachable for other in range(num_machines) if other != index)
    }


def _machines_on_wrong_interface(
    machines: Sequence[MachineInfo], unreachable: Mapping[tuple[int, int], str]
) -> set[int]:
    """Return the isolated machines that listen on an interface that does not route to the others."""
    isolated = _isolated_machines(len(machines), unreachable)
    return {
        index
        for index, machine in enumerate(machines)
        if index in isolated and machine.gloo_interface != machine.default
    }


def _interface_problems(machines: Sequence[MachineInfo], unreachable: Mapping[tuple[int, int], str]) -> Iterator[str]:
    misconfigured = _machines_on_wrong_interface(machines, unreachable)
    for index, machine in enumerate(machines):
        if machine.requested_interface and machine.requested_interface not in machine.interfaces:
            available = ", ".join(f"{name} ({address})" for name, address in machine.interfaces.items())
            reason = f"no interface with that name has an address; available: {available}"
        elif index in misconfigured:
            reason = f"no other machine can reach {machine.address} on it; they can on {machine.default}"
        else:
            continue
        yield (
            f"{machine.name}: wrong interface: {INTERFACE_ENV_VAR}={machine.requested_interface}, but {reason}.\n"
            f"  set {INTERFACE_ENV_VAR}={machine.default}, or leave it unset"
        )


def _port_problems(machines: Sequence[MachineInfo], unreachable: Mapping[tuple[int, int], str]) -> Iterator[str]:
    """Yield a message for each blocked connection between machines, or just one for a machine that is unreachable."""
    isolated = _isolated_machines(len(machines), unreachable)
    misconfigured = _machines_on_wrong_interface(machines, unreachable)
    for index, machine in enumerate(machines):
        sources = [
            source
            for source, target in unreachable
            if target == index and (index in isolated or source not in isolated)
        ]
        if not sources or index in misconfigured:
            continue
        names = "no other machine" if index in isolated else ", ".join(machines[source].name for source in sources)
        first, last = machine.ports
        yield (
            f"{machine.name}: blocked port: {names} {'can' if index in isolated else 'cannot'} connect to "
            f"{machine.address} ({unreachable[sources[0], index]}).\n"
            f"  gloo and NCCL listen on free ports, here {first} to {last}: "
            "allow them between the machines in the firewall"
        )


def _bandwidth_problems(machines: Sequence[MachineInfo], bandwidths: Mapping[tuple[int, int], float]) -> Iterator[str]:
    """Yield a message for each pair of machines far below the median bandwidth, or for a machine slow to all peers."""
    measured = {pair: bandwidth for pair, bandwidth in bandwidths.items() if bandwidth > 0}
    median = statistics.median_high(measured.values()) if measured else 0.0
    slow = {pair: bandwidth for pair, bandwidth in measured.items() if bandwidth < _SLOW_LINK_FRACTION * median}
    others = f"compared with {format_bandwidth(median)} between other machines"
    for end, direction in enumerate(("what it sends", "what is sent to it")):
        for index, machine in enumerate(machines):
            pairs = [pair for pair in measured if pair[end] == index]
            if len(pairs) > 1 and all(pair in slow for pair in pairs):
                fastest = max(slow.pop(pair) for pair in pairs)
                yield (
                    f"{machine.name}: slow link: {direction} reaches at most {format_bandwidth(fastest)}, {others}.\n"
                    "  check the link speed that its NIC and switch port negotiated"
                )
    for (source, target), bandwidth in slow.items():
        yield f"{machines[source].name} to {machines[target].name}: slow link: {format_bandwidth(bandwidth)}, {others}"


def _version_problems(machines: Sequence[MachineInfo]) -> Iterator[str]:
    for package in dict.fromkeys(name for machine in machines for name in machine.versions):
        machines_by_version: dict[str, list[str]] = {}
        for machine in machines:
            machines_by_version.setdefault(machine.versions.get(package, "none"), []).append(machine.name)
        if len(machines_by_version) > 1:
            yield f"different versions of {package}: " + "; ".join(
                f"{version} on {', '.join(names)}" for version, names in machines_by_version.items()
            )


def _clock_problems(machines: Sequence[MachineInfo]) -> Iterator[str]:
    for machine in machines:
        if abs(machine.clock_offset) > _MAX_CLOCK_SKEW:
            direction = "ahead of" if machine.clock_offset > 0 else "behind"
            yield (
                f"{machine.name}: its clock is {format_time(abs(machine.clock_offset))} {direction} that of "
                f"{machines[0].name}.\n"
                "  synchronize both with NTP, or the timestamps of logs and files will be inconsistent"
            )


def _device_problems(machines: Sequence[MachineInfo]) -> Iterator[str]:
    if len({machine.devices for machine in machines}) > 1:
        yield "different CUDA devices: " + "; ".join(
            f"{machine.name} has {', '.join(machine.devices) or 'none'}" for machine in machines
        )
