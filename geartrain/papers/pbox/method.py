"""PBox: each rack has a parameter server machine, and only per-rack sums cross between racks."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

from geartrain.common.errors import StrategyError
from geartrain.compare.conformance.claims import Equivalence
from geartrain.compare.conformance.core_claims import SyncServerClaims
from geartrain.core.options.fields import RankCount, Size
from geartrain.core.services import ServicePlacement
from geartrain.core.strategy import Paper, Roles
from geartrain.simulator.descriptions import describes
from geartrain.simulator.search_space import SearchSpace
from geartrain.strategies.data_parallel.ddp import DDP
from geartrain.strategies.options import CheckpointOptions
from geartrain.strategies.servers.parameter_server import ParameterServer
from geartrain.strategies.servers.partition import ServerPartition, rack_workers
from geartrain.strategies.servers.synchronous_strategy import SyncServerStrategy


@dataclass(frozen=True, kw_only=True)
class PBox(CheckpointOptions, SyncServerStrategy):
    """Sums gradients on a parameter server machine in each rack, then across the racks.

        worker:               push each chunk of the gradients during backward, to its rack's server for that chunk
        server, for a chunk:  s <- sum over the rack's workers of weight_i * g_i
            its owner, in one of the racks:     w <- w - lr * sum over racks of s;  w to the workers, and to other racks
            the same server of another rack:    s to the owner;  w, when it comes back, to the workers

    Here g_i is the gradient of worker i, and weight_i its fraction of the global batch. A `codec` compresses the
    workers' pushes.

    Args:
        racks: number of racks, 1 or more, over which the workers are spread evenly. In a two-level cluster these are
            its leaf switches.
        nics: number of servers in each rack's machine, each with its own device and NIC. A chunk always passes through
            the same one. The paper's machine has 10 NICs.
        placement: "dedicated": each rack has a machine for its servers; "colocated": they share the devices of the
            rack's first workers.
        chunk_size: largest size of a chunk; 32 KB in the paper, whose per-message overhead is negligible.
        overlap: push chunks during backward.

    Differs from the paper, of which we read only the abstract and introduction: chunks are slices of the concatenated
    parameters rather than of each tensor, so they are equal, and round-robin assignment is as balanced as the paper's
    search; gradients are summed in rank order instead of arrival order; messages go through the communication library.

    Costs, per step, for M bytes of parameters and N workers in a rack: a worker sends M, its rack's servers N M, and
    between R racks each sends 2 (R - 1)/R M, whereas workers that pushed to servers in all racks would send N times as
    much.

        T >= max(M / B, N M / (nics B), 2 (R - 1)/R M / B_rack),   bandwidth B within racks and B_rack between them

    Use it where a machine with several fast NICs can serve a rack, and racks share a slow network. Do not use
    it with one ordinary machine as the server of many workers. It needs an element-wise optimizer (SGD, Adam, ...).

    Example:
        >>> str(PBox(racks=2, nics=4))
        'pbox:racks=2,nics=4'
    """

    name = "pbox"
    summary = "parameter servers in each rack: workers push to those of their rack, racks exchange only sums"
    paper = Paper(
        title="Parameter Box: High Performance Parameter Servers for Efficient Distributed "
        "Deep Neural Network Training",
        authors="Liang Luo and others",
        year=2018,
        venue="SysML, arXiv 1801.09805",
        section="abstract and introduction, also of arXiv 1805.07891; the analytical models are derived",
    )

    racks: RankCount = 1
    nics: RankCount = 1
    placement: Literal["dedicated", "colocated"] = "dedicated"
    chunk_size: Size | None = 4 * 2**20
    overlap: bool = True

    def roles(self, num_workers: int) -> Roles:
        min_workers = self.racks
        if self.placement == "colocated":  # Every server needs a worker whose device it can share.
            min_workers *= self.nics
        if num_workers < min_workers:
            raise StrategyError(
                f"{self} needs at least {min_workers} workers, so that every rack has some; got {num_workers}.\n"
                "  use fewer racks or nics"
            )
        # `ServerPartition` expects the servers to be numbered rack by rack.
        servers = []
        for rack in range(self.racks):
            workers = rack_workers(rack, self.racks, num_workers)
            for nic in range(self.nics):
                if self.placement == "dedicated":
                    servers.append(ServicePlacement("server", rack=rack))
                else:
                    servers.append(ServicePlacement("server", "colocated", colocated_with=workers[nic]))
        return Roles(tuple(servers))

    def make_partition(self, numels: Sequence[int], element_size: int) -> ServerPartition:
        servers = self.racks * self.nics
        return ServerPartition.from_numels(
            numels, element_size, servers, "even", self.chunk_size, self.overlap, self.racks
        )


@describes(PBox)
class PBoxSearchSpace(SearchSpace):
    """What the searches try for `pbox`."""

    options = {"placement": ("dedicated", "colocated"), "racks": (2, 4), "nics": (4,)}


@describes(PBox)
class PBoxClaims(SyncServerClaims):
    """The results that `pbox` must reproduce."""

    strategy: PBox

    def equivalences(self) -> tuple[Equivalence, ...]:
        if self.strategy.has_codec_options:
            return ()
        return (
            Equivalence(PBox(), "equals", DDP()),
            Equivalence(PBox(nics=3, chunk_size=64), "equals", ParameterServer()),
            Equivalence(PBox(racks=2, chunk_size=64), "equals", PBox(), num_workers=4),
            Equivalence(PBox(racks=2, nics=2, chunk_size=64), "equals", DDP(), num_workers=2),
        )
