"""Tests of background collectives."""

import pytest
import torch

from geartrain.comm.collectives.background import BackgroundCollectives
from geartrain.comm.collectives.registry import (
    ALL_REDUCES,
    get_all_reduce,
)
from geartrain.common.torch_compat import reduce_scatter_single
from geartrain.simulator.cluster.files import load_cluster
from geartrain.simulator.simulated.engine import SimulatedEngine

CLUSTER = load_cluster("ethernet-10g")


def run(main, workers, engine=None, **options):
    return (engine or SimulatedEngine()).run(main, CLUSTER, workers=workers, **options)


def numbers(rank, numel):
    return torch.arange(numel, dtype=torch.float32) * (rank + 1) + rank


def total(workers, numel):
    return sum((numbers(rank, numel) for rank in range(workers)), torch.zeros(numel))


@pytest.mark.parametrize("name", ALL_REDUCES)
def test_background_all_reduces_run_in_order_without_blocking(name):
    def main(ctx):
        function = get_all_reduce(name, ctx.nodes)
        collectives = BackgroundCollectives(ctx, ctx.group(range(ctx.num_workers)), function)
        flats = [numbers(ctx.rank, numel) for numel in (5, 300_000, 2)]
        for flat in flats:
            collectives.start(flat)
        started = ctx.clock.now()
        collectives.wait()
        collectives.close()
        sums = all(torch.equal(flat, total(3, len(flat))) for flat in flats)
        return sums, started, ctx.clock.now()

    for sums, started, ended in run(main, 3).results:
        assert sums and started == 0.0 and ended > 1e-3


def test_background_collective_accepts_output_tensor():
    def main(ctx):
        collectives = BackgroundCollectives(
            ctx,
            ctx.group(range(2)),
            lambda output, flat, group: reduce_scatter_single(output, flat, group=group),
            "scatter",
        )
        output = torch.empty(4)
        flat = numbers(ctx.rank, 8)
        collectives.start(output, flat)
        collectives.wait()
        collectives.close()
        return output

    results = run(main, 2)
    assert torch.equal(torch.cat(results.results), total(2, 8))
    assert {op.task_name for log in results.logs for op in log.ops} == {"scatter"}
