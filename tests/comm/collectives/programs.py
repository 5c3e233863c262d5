"""Rank programs that run each point-to-point collective on order-sensitive inputs."""

from dataclasses import dataclass
from itertools import pairwise

import torch
from torch import Tensor

from geartrain.comm.collectives.p2p import as_subgroup
from geartrain.comm.collectives.registry import get_all_reduce
from geartrain.comm.collectives.ring import all_gather_in_place, reduce_scatter_in_place
from geartrain.comm.collectives.tree import tree_broadcast, tree_reduce
from geartrain.core.context import Context
from geartrain.core.splits import even_split_offsets
from geartrain.simulator.network.p2p_collectives import P2P_ALGORITHMS


@dataclass(frozen=True)
class CollectiveCase:
    """One collective call. `ranks_per_node` gives ranks per node, and `integers` makes sums exact."""

    kind: str
    name: str
    numel: int
    per_node: tuple[int, ...] = ()
    integers: bool = False

    def nodes(self, size: int) -> tuple[int, ...]:
        """The node of each of `size` ranks; the last pattern is repeated."""
        per_node = self.per_node or (1,)
        found: list[int] = []
        while len(found) < size:
            node = found[-1] + 1 if found else 0
            found += [node] * per_node[min(node, len(per_node) - 1)]
        return tuple(found[:size])


def make_input(case: CollectiveCase, rank: int) -> Tensor:
    """Return a rank's input tensor of `case.numel` elements."""
    generator = torch.Generator().manual_seed(100 + rank)
    if case.integers:
        return torch.randint(-50, 50, (case.numel,), generator=generator).float()
    return torch.randn(case.numel, generator=generator)


def chunk(flat: Tensor, rank: int, size: int) -> Tensor:
    begin, end = list(pairwise(even_split_offsets(flat.numel(), size)))[rank]
    return flat[begin:end]


def run_in_place(kind: str, name: str, flat: Tensor, ctx: Context, nodes: tuple[int, ...]) -> None:
    match kind:
        case "reduce_scatter":
            reduce_scatter_in_place(flat, as_subgroup(ctx.workers), shift=0)
        case "all_gather":
            all_gather_in_place(flat, as_subgroup(ctx.workers), shift=0)
        case "broadcast":
            tree_broadcast(flat, ctx.workers)
        case "reduce":
            tree_reduce(flat, ctx.workers)
        case _:
            get_all_reduce(name, nodes)(flat, ctx.workers)


def run_case(case: CollectiveCase, ctx: Context) -> Tensor:
    """Run one case and return this rank's result."""
    flat = make_input(case, ctx.rank)
    run_in_place(case.kind, case.name, flat, ctx, case.nodes(ctx.num_workers))
    if case.kind == "reduce_scatter":
        return chunk(flat, ctx.rank, ctx.num_workers)
    return flat


@dataclass(frozen=True)
class CollectiveProgram:
    """Runs each case as its own step, so that its traffic can be read from the log."""

    cases: tuple[CollectiveCase, ...]
    late: int = -1

    def __call__(self, ctx: Context) -> list[Tensor]:
        results = []
        for number, case in enumerate(self.cases):
            ctx.clock.sleep(1e-6 + (1e-3 * (number % 3) if ctx.rank == self.late else 0.0))
            ctx.mark_step(number, "begin")
            results.append(run_case(case, ctx))
            ctx.mark_step(number, "end")
        return results


def every_case(size: int, numels: tuple[int, ...], *, integers: bool = False) -> tuple[CollectiveCase, ...]:
    """Return cases for every algorithm and length, with even and uneven nodes."""
    cases = []
    for kind, names in P2P_ALGORITHMS.items():
        for name in names:
            layouts = ((1,), (2,), (1, 2), (3, 1)) if name == "hierarchical" else ((),)
            cases += [CollectiveCase(kind, name, numel, layout, integers) for numel in numels for layout in layouts]
    return tuple(cases)
