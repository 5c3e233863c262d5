"""PBox: a machine of parameter servers in each rack, and only sums of racks between the racks."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

from geartrain.distributed.servers.partition import Parts, rack_workers
from geartrain.distributed.servers.sync_server import SynchronousServers
from geartrain.strategies import papers
from geartrain.strategies.data_parallel.synchronous import Synchronous
from geartrain.strategies.servers.parameter_server import ParameterServer
from geartrain.training.authoring import Equivalence, Ranks, Roles, ServicePlace, Size, StrategyError


@dataclass(frozen=True, kw_only=True)
class PBox(SynchronousServers):
    """Each rack has a machine of parameter servers; between racks travel their sums.

        worker:               push each chunk of the gradients during backward, to the server of its rack that has it
        server, for a chunk:  s <- sum over the rack's workers of weight_i * g_i
            its owner, in one of the racks:     w <- w - lr * sum over racks of s;  w to the workers, and to other racks
            the same server of another rack:    s to the owner;  w, when it comes back, to the workers

    Args:
        racks: number of racks, 1 or more, over which the workers are spread evenly. In a two-level cluster these are
            its leaves.
        cards: servers in the machine of each rack, each on a device and so at a network card of its own. A chunk always
            passes through the same one. The machine of the paper has 10 cards.
        placement: "own": each rack has a machine for its servers; "colocated": they share the devices of the rack's
            first workers.
        chunk_size: largest size of a chunk; 32 KB in the paper, whose messages cost next to nothing.
        overlap: push chunks during backward.

    Differs from the paper, of which abstract and introduction were read: chunks are cut from all parameters laid one
    after another, not from each tensor, so that they are equal, and dealing them in turn is as balanced as the paper's
    search; sums are made in the order of the workers, not of arrival; messages are those of the communication library.

    Costs, per step, for M bytes of parameters and N workers in a rack: a worker sends M, its rack's servers N M, and
    between R racks each sends 2 (R - 1)/R M, where workers that push to servers in all racks send N times as much.

        T = max(M / B, N M / (cards B), 2 (R - 1)/R M / B_rack) at the least, with wires of B and B_rack between racks

    Use it where a machine with several fast network cards can serve a rack, and racks share a slow network. Do not use
    it with one ordinary machine as the server of many workers. It needs an optimizer that works element by element
    (SGD, Adam, ...).

    Example:
        >>> str(PBox(racks=2, nics=4))
        'pbox:racks=2,nics=4'
    """

    name = "pbox"
    paper = papers.PBOX
    searched = {"placement": ("dedicated", "colocated"), "racks": ("2", "4"), "nics": ("4",)}

    racks: Ranks = 1
    nics: Ranks = 1
    placement: Literal["dedicated", "colocated"] = "dedicated"
    chunk_size: Size | None = 4 * 2**20
    overlap: bool = True

    def roles(self, num_workers: int) -> Roles:
        least = self.racks * (self.nics if self.placement == "colocated" else 1)
        if num_workers < least:
            raise StrategyError(
                f"{self} needs {least} workers, so that each rack has its own; there are {num_workers}.\n"
                "  use fewer racks or nics"
            )
        servers = [(rack, card) for rack in range(self.racks) for card in range(self.nics)]
        if self.placement == "dedicated":
            return Roles(tuple(ServicePlace("server", rack=rack) for rack, _ in servers))
        first = [rack_workers(rack, self.racks, num_workers).start for rack in range(self.racks)]
        return Roles(tuple(ServicePlace("server", "colocated", first[rack] + card) for rack, card in servers))

    def equivalences(self) -> tuple[Equivalence, ...]:
        return (
            Equivalence(PBox(), "equals", Synchronous()),
            Equivalence(PBox(nics=3, chunk_size=64), "equals", ParameterServer()),
            Equivalence(PBox(racks=2, chunk_size=64), "equals", PBox(), num_workers=4),
            Equivalence(PBox(racks=2, nics=2, chunk_size=64), "equals", Synchronous(), num_workers=2),
        )

    def cut(self, numels: Sequence[int], element: int) -> Parts:
        servers = self.racks * self.nics
        return Parts.cut(numels, element, servers, "even", self.chunk_size, self.overlap, self.racks)
