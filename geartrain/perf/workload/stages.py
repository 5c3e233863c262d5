"""A workload as a chain of pieces: which layers and parameters each has, and what it hands on."""

from __future__ import annotations

from collections.abc import Container, Iterable, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, reduce
from itertools import islice

from geartrain.perf.workload.spec import UNUSED, Parameter, Part, Workload


@dataclass(frozen=True)
class Piece:
    """A stretch of a model.

    Attributes:
        layers: their places in the workload.
        parameters: trained ones that get a gradient, with those that other pieces have, too.
        handed_on: bytes per sample that go to the next piece.
    """

    layers: tuple[int, ...]
    parameters: tuple[Parameter, ...]
    handed_on: int

    @cached_property
    def numel(self) -> int:
        """Elements of its parameters."""
        return sum(one.numel for one in self.parameters)


def layers_of_parts(workload: Workload) -> list[list[int]]:
    """Places of the layers of each part; what belongs to none, as the loss, goes with the part before it."""
    known: list[list[int]] = workload.__dict__.setdefault("layers of parts", [])
    if not known:
        known += [[] for _ in workload.parts]
        here = 0
        for place, layer in enumerate(workload.layers):
            if layer.name != UNUSED:
                here = next((at for at, part in enumerate(workload.parts) if part.holds(layer.name)), here)
                known[here].append(place)
    return known


def pieces(workload: Workload, sizes: Sequence[int]) -> list[Piece]:
    """The pieces of so many parts each."""
    layers, found, begin = layers_of_parts(workload), list[Piece](), 0
    used = {one.name: one for layer in workload.layers if layer.name != UNUSED for one in layer.parameters}
    for size in sizes:
        parts = workload.parts[begin : begin + size]
        places = tuple(place for part in layers[begin : begin + size] for place in part)
        names = [one.name for place in places for one in workload.layers[place].parameters]
        names += [name for part in parts for name in part.shared if name in used]
        parameters, begin = tuple(used[name] for name in dict.fromkeys(names)), begin + size
        found.append(Piece(places, parameters, parts[-1].numel * parts[-1].element_size))
    return found


def parameters_of(some: Iterable[Piece]) -> tuple[Parameter, ...]:
    """Those of several pieces, each once."""
    return tuple({one.name: one for piece in some for one in piece.parameters}.values())


def tied_between(
    parts: Sequence[Part], sizes: Sequence[int], stages: int, trained: Container[str]
) -> dict[tuple[int, ...], list[str]]:
    """Names of the parameters that several stages have a copy of, by these stages.

    Args:
        parts: of the model.
        sizes: how many of them each piece has; piece p is on stage p mod `stages`.
        trained: names of all that get a gradient; others need no care.
    """
    homes, begin = dict[str, set[int]](), 0
    for at, size in enumerate(sizes):
        for part in parts[begin : begin + size]:
            for name in filter(trained.__contains__, part.shared):
                homes.setdefault(name, set()).add(at % stages)
        begin += size
    found = dict[tuple[int, ...], list[str]]()
    for name, where in homes.items():
        if len(where) > 1:
            found.setdefault(tuple(sorted(where)), []).append(name)
    return found


def linked(parts: Sequence[Part]) -> tuple[Part, ...]:
    """The same where each needs no more than what the one before returned; others are one with the next."""
    found = list[Part]()
    for part in parts:
        if found and not found[-1].single:
            part = _together(found.pop(), part)
        found.append(part)
    return tuple(found)


def apart(parts: Sequence[Part]) -> tuple[Part, ...]:
    """The same where no two of them share a parameter: those that do, and all between them, are one."""
    parts = linked(parts)
    last = {name: at for at, part in enumerate(parts) for name in part.shared}
    found, end = list[Part](), -1
    for at, part in enumerate(parts):
        found.append(part if at > end else _together(found.pop(), part))
        end = max([end, at, *(last[name] for name in part.shared)])
    return tuple(replace(part, shared=()) for part in found)


def grouped(parts: Sequence[Part], sizes: Sequence[int]) -> list[Part]:
    """So many parts each as one, which hands on what the last of them does."""
    rest = iter(parts)
    return [reduce(_together, islice(rest, size)) for size in sizes]


def _together(one: Part, next_one: Part) -> Part:
    shared = tuple(dict.fromkeys((*one.shared, *next_one.shared)))
    return replace(next_one, modules=(*one.modules, *next_one.modules), shared=shared)


def chain(workload: Workload, *, ties: bool = False) -> Workload:
    """The workload in parts that devices of their own can compute; the same object for the same one.

    Args:
        ties: parts may share parameters, of which each device then has a copy.
    """
    known: dict[bool, Workload] = workload.__dict__.setdefault("chain", {})
    if ties not in known:
        parts = (linked if ties else apart)(workload.parts)
        known[ties] = workload if parts == workload.parts else replace(workload, parts=parts)
    return known[ties]
