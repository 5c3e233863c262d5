"""Which machines and links a planned event happens to.

An event that names several happens to each of them by itself: one drawn at random has times of its own for each machine
or wire.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Protocol

from geartrain.common.errors import UnknownName
from geartrain.perf.cluster.events import PlannedEvent

_LEAF = re.compile(r"switch/leaf-(\d{1,9})(?:\.(up|down))?")


class Machines(Protocol):
    """What must be known of a cluster."""

    @property
    def joined_by(self) -> str:
        """The kind of its topology."""

    def find(self, ref: int | str) -> range: ...

    def node_name(self, index: int) -> str: ...


@dataclass(frozen=True)
class Target:
    """One machine, or the links of one wire.

    Attributes:
        name: as in reports, like "node-3" or "node-3.up".
        nodes: the machine, or those that the wire belongs to; none for that of a leaf switch.
        links: a pattern that the names of the links match; None for a machine.
    """

    name: str
    nodes: tuple[int, ...] = ()
    links: re.Pattern[str] | None = None


def targets(cluster: Machines, event: PlannedEvent, num_nodes: int) -> Iterator[Target]:
    """What the event happens to among the first `num_nodes` machines; UnknownName where it names none."""
    if event.node is not None:
        found = cluster.find(event.node)
        for node in found[: max(0, num_nodes - found.start)]:
            yield Target(cluster.node_name(node), (node,))
    elif event.link is not None:
        yield from _wires(cluster, event.link, num_nodes)


def _wires(cluster: Machines, ref: int | str, num_nodes: int) -> Iterator[Target]:
    text = str(ref)
    if cluster.joined_by == "two_level" and _LEAF.fullmatch(text):
        yield Target(text, links=re.compile(re.escape(text) if text.endswith(("up", "down")) else rf"{text}\.\w+"))
        return
    if cluster.joined_by == "matrix":
        yield from _ways(cluster, ref, num_nodes)
        return
    nodes, way = _one_way(cluster, ref)
    for node in nodes[: max(0, num_nodes - nodes.start)]:
        name = cluster.node_name(node)
        links = re.compile(rf"{re.escape(name)}(\.\d+)?\.({way or 'up|down'})")  # with a wire per device, all of them
        yield Target(f"{name}.{way}" if way else name, (node,), links)


def _one_way(cluster: Machines, ref: int | str) -> tuple[range, str]:
    """The machines, and "up" or "down" where one way is meant."""
    base, _, way = str(ref).rpartition(".")
    if isinstance(ref, str) and way in ("up", "down"):
        return cluster.find(base), way
    return cluster.find(ref), ""


def _ways(cluster: Machines, ref: int | str, num_nodes: int) -> Iterator[Target]:
    """In a matrix: from a machine to another, or all ways of a machine."""
    source, separator, target = str(ref).partition(">")
    if separator:
        ends = [cluster.find(source), cluster.find(target)]
        if any(len(end) != 1 for end in ends) or ends[0] == ends[1]:
            raise UnknownName("way between two machines", str(ref), ())
        name = ">".join(cluster.node_name(end.start) for end in ends)
        yield Target(name, (ends[0].start, ends[1].start), re.compile(re.escape(name)))
        return
    found = cluster.find(ref)
    for node in found[: max(0, num_nodes - found.start)]:
        name = re.escape(cluster.node_name(node))
        yield Target(cluster.node_name(node), (node,), re.compile(rf"{name}>.+|.+>{name}"))


def event_problems(cluster: Machines, events: Sequence[PlannedEvent]) -> Iterator[str]:
    """What is wrong with the names in a cluster's events."""
    for number, event in enumerate(events):
        key = "node" if event.node is not None else "link"
        try:
            next(targets(cluster, event, 1 << 62), None)
        except UnknownName as error:
            yield f"events[{number}].{key}: {error}".replace("\n  known:", "; known:")
