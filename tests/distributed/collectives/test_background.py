"""Tests of background collectives and of algorithm selection by benchmark."""

import pytest
import torch

from geartrain.common.errors import UnknownNameError
from geartrain.distributed.collectives.autotune import AlgorithmTimings, benchmark_collectives
from geartrain.distributed.collectives.background import BackgroundCollectives
from geartrain.distributed.collectives.registry import ALGORITHMS, NATIVE_ALGORITHM_NAME, get_collective
from geartrain.engines.simulated.engine import SimulatedEngine
from geartrain.perf.cluster.files import load_cluster
from geartrain.perf.comm.collectives import plan_collective

CLUSTER = load_cluster("ethernet-10g")


def run(main, workers, engine=None, **options):
    return (engine or SimulatedEngine()).run(main, CLUSTER, workers=workers, **options)


def numbers(rank, numel):
    return torch.arange(numel, dtype=torch.float32) * (rank + 1) + rank


def total(workers, numel):
    return sum((numbers(rank, numel) for rank in range(workers)), torch.zeros(numel))


@pytest.mark.parametrize("name", ALGORITHMS["all_reduce"])
def test_background_all_reduces_run_in_order_without_blocking(name):
    def main(ctx):
        function = get_collective("all_reduce", name, ctx.nodes)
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
            ctx, ctx.group(range(2)), get_collective("reduce_scatter", "ring"), "scatter"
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


def benchmark_all_kinds(ctx):
    return benchmark_collectives(
        ctx, ("all_reduce", "reduce_scatter", "all_gather", "broadcast", "reduce"), (4096, 1 << 22), repeats=3
    )


@pytest.mark.parametrize("meta", [False, True])
def test_simulated_benchmark_uses_virtual_clock(meta):
    first, *others = run(benchmark_all_kinds, 4, meta=meta).results
    assert all(other == first for other in others)
    assert set(first.seconds["all_reduce"][4096]) == {NATIVE_ALGORITHM_NAME, *ALGORITHMS["all_reduce"]}
    for name in ("ring", "halving_doubling", "recursive_doubling"):
        plan = plan_collective("all_reduce", 4, 1 << 22, element_size=4, algorithm=name)
        assert first.seconds["all_reduce"][1 << 22][name] == pytest.approx(plan.time(50e-6, 1.25e9), rel=1e-3)
    # Natively a simulated group is as good as the best of ours at either end; a tie goes to the backend.
    assert first.seconds["all_reduce"][4096]["tree"] > first.seconds["all_reduce"][4096]["recursive_doubling"]
    assert first.seconds["all_reduce"][1 << 22]["tree"] > first.seconds["all_reduce"][1 << 22]["ring"]


def test_fastest_uses_nearest_size_on_log_scale():
    choice = AlgorithmTimings(
        {"all_reduce": {1000: {"native": 2.0, "ring": 3.0}, 100_000: {"native": 5.0, "ring": 4.0}}}
    )
    assert [choice.fastest("all_reduce", nbytes) for nbytes in (0, 9_000, 11_000, 1 << 30)] == [
        "native",
        "native",
        "ring",
        "ring",
    ]
    with pytest.raises(UnknownNameError, match="all_reduce"):
        choice.fastest("reduce", 4)


@pytest.mark.extended
@pytest.mark.multi
def test_real_ranks_agree_on_timings():
    from geartrain.engines.real.engine import RealEngine

    first, second = run(benchmark_all_kinds, 2, RealEngine()).results
    assert first == second
    assert all(s > 0 for sizes in first.seconds.values() for names in sizes.values() for s in names.values())
