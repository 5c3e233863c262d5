"""Tests of the ring collectives' summation order."""

from itertools import pairwise

import pytest
import torch

from geartrain.comm.collectives.p2p import as_subgroup
from geartrain.comm.collectives.ring import (
    reduce_scatter_in_place,
    ring_all_reduce,
)
from geartrain.core.splits import even_split_offsets
from geartrain.simulator.cluster.files import load_cluster
from geartrain.simulator.simulated.engine import SimulatedEngine


def run(main, workers):
    return SimulatedEngine().run(main, load_cluster("ethernet-10g"), workers=workers)


def sum_in_ring_order(inputs, part, first):
    """The sum of a part over all ranks, beginning with rank `first`."""
    size = len(inputs)
    total = inputs[first % size][part]
    for k in range(1, size):
        total = total + inputs[(first + k) % size][part]
    return total


@pytest.mark.parametrize("size", [3, 4])
def test_chunks_are_summed_in_documented_order(size):
    def main(ctx):
        flat = torch.randn(11, generator=torch.Generator().manual_seed(ctx.rank))
        given = flat.clone()
        cuts = even_split_offsets(11, size)
        scattered = flat.clone()
        reduce_scatter_in_place(scattered, as_subgroup(ctx.workers), shift=0)
        output = scattered[cuts[ctx.rank] : cuts[ctx.rank + 1]]
        ring_all_reduce(flat, ctx.workers)
        return given, flat, output

    results = run(main, size).results
    inputs = [given for given, _, _ in results]
    for c, cut in enumerate(pairwise(even_split_offsets(11, size))):
        assert torch.equal(results[0][1][slice(*cut)], sum_in_ring_order(inputs, slice(*cut), c))
        assert torch.equal(results[c][2], sum_in_ring_order(inputs, slice(*cut), c + 1))
