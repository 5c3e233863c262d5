"""What is wrong with the machines of a launch, and what to do about it, in words."""

from __future__ import annotations

import statistics
from collections.abc import Iterator, Mapping, Sequence

from geartrain.common.units import format_rate, format_time
from geartrain.engines.doctor.machine import INTERFACE, Machine

_SLOW = 0.5  # of the median rate; chosen
_APART = 0.5  # seconds between clocks that are told of; chosen: more than a clock that is kept by NTP is ever off


def problems(
    machines: Sequence[Machine],
    unreached: Mapping[tuple[int, int], str],
    rates: Mapping[tuple[int, int], float],
) -> list[str]:
    """One line for each.

    Args:
        unreached: (from, to) -> what happened, for machines that cannot connect to another.
        rates: (from, to) -> bytes per second.
    """
    return [
        *_interfaces(machines, unreached),
        *_ports(machines, unreached),
        *_slow(machines, rates),
        *_versions(machines),
        *_clocks(machines),
        *_devices(machines),
    ]


def _shut(number: int, unreached: Mapping[tuple[int, int], str]) -> set[int]:
    """Machines that no other one reaches."""
    return {at for at in range(number) if all((other, at) in unreached for other in range(number) if other != at)}


def _misled(machines: Sequence[Machine], unreached: Mapping[tuple[int, int], str]) -> set[int]:
    """Those of them that listen on another interface than the one that leads to the others."""
    shut = _shut(len(machines), unreached)
    return {at for at, machine in enumerate(machines) if at in shut and machine.used != machine.default}


def _interfaces(machines: Sequence[Machine], unreached: Mapping[tuple[int, int], str]) -> Iterator[str]:
    misled = _misled(machines, unreached)
    for at, machine in enumerate(machines):
        if machine.asked and machine.asked not in machine.interfaces:
            there = ", ".join(f"{name} ({address})" for name, address in machine.interfaces.items())
            wrong = f"it has none of that name with an address, but {there}"
        elif at in misled:
            wrong = f"no other machine reaches {machine.address} there, and {machine.default} leads to the others"
        else:
            continue
        yield (
            f"{machine.name}: wrong interface: {INTERFACE}={machine.asked}, but {wrong}.\n"
            f"  set {INTERFACE}={machine.default}, or leave it unset"
        )


def _ports(machines: Sequence[Machine], unreached: Mapping[tuple[int, int], str]) -> Iterator[str]:
    """A machine that nobody reaches is told of once, and not again by each that it does not reach."""
    shut, misled = _shut(len(machines), unreached), _misled(machines, unreached)
    for at, machine in enumerate(machines):
        from_whom = [source for source, target in unreached if target == at and (at in shut or source not in shut)]
        if not from_whom or at in misled:
            continue
        who = "no other machine" if at in shut else ", ".join(machines[source].name for source in from_whom)
        first, last = machine.ports
        yield (
            f"{machine.name}: blocked port: {who} {'can' if at in shut else 'cannot'} connect to {machine.address} "
            f"({unreached[from_whom[0], at]}).\n"
            f"  gloo and NCCL listen on free ports, here {first} to {last}: let the firewall open them between machines"
        )


def _slow(machines: Sequence[Machine], rates: Mapping[tuple[int, int], float]) -> Iterator[str]:
    """Pairs far below the median; where all pairs of a machine are, the machine."""
    known = {pair: rate for pair, rate in rates.items() if rate > 0}
    usual = statistics.median_high(known.values()) if known else 0.0
    slow = {pair: rate for pair, rate in known.items() if rate < _SLOW * usual}
    others = f"between other machines at {format_rate(usual)}"
    for end, what in enumerate(("what it sends", "what is sent to it")):
        for at, machine in enumerate(machines):
            pairs = [pair for pair in known if pair[end] == at]
            if len(pairs) > 1 and all(pair in slow for pair in pairs):
                most = max(slow.pop(pair) for pair in pairs)
                yield (
                    f"{machine.name}: slow link: {what} arrives at {format_rate(most)} at most, {others}.\n"
                    "  see which speed its NIC and its port of the switch have agreed on"
                )
    for (source, target), rate in slow.items():
        yield f"{machines[source].name} to {machines[target].name}: slow link: {format_rate(rate)}, {others}"


def _versions(machines: Sequence[Machine]) -> Iterator[str]:
    for what in dict.fromkeys(name for machine in machines for name in machine.versions):
        found: dict[str, list[str]] = {}
        for machine in machines:
            found.setdefault(machine.versions.get(what, "none"), []).append(machine.name)
        if len(found) > 1:
            yield f"different versions of {what}: " + "; ".join(
                f"{version} on {', '.join(names)}" for version, names in found.items()
            )


def _clocks(machines: Sequence[Machine]) -> Iterator[str]:
    for machine in machines:
        if abs(machine.ahead) > _APART:
            way = "ahead of" if machine.ahead > 0 else "behind"
            yield (
                f"{machine.name}: its clock is {format_time(abs(machine.ahead))} {way} that of {machines[0].name}.\n"
                "  let NTP set both, or times in logs and of files do not fit together"
            )


def _devices(machines: Sequence[Machine]) -> Iterator[str]:
    if len({machine.devices for machine in machines}) > 1:
        yield "different CUDA devices: " + "; ".join(
            f"{machine.name} has {', '.join(machine.devices) or 'none'}" for machine in machines
        )
