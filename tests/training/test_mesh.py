"""`ctx.mesh`: a `DeviceMesh` on every engine, laid along nodes."""

import pytest
import torch
import torch.distributed as dist

from geartrain.common.errors import ConfigurationError
from geartrain.engines.real.engine import RealEngine
from geartrain.engines.simulated.engine import SimulatedEngine
from geartrain.perf.cluster.load import load_cluster


def sums(ctx):
    """Ranks added up along each dimension, and the shape by name."""
    mesh = ctx.mesh(("replica", 2), ("shard", ctx.num_workers // 2))
    found = []
    for name in ("replica", "shard"):
        number = torch.tensor([float(ctx.rank)])
        dist.all_reduce(number, group=mesh.get_group(name))
        found.append(number.item())
    return found, mesh.mesh.tolist(), mesh["shard"].size()


def test_neighbours_in_the_last_dimension_share_a_node():
    def nodes(ctx):
        mesh = ctx.mesh(("replica", 2), ("shard", 8))
        return {ctx.nodes[rank] for rank in dist.get_process_group_ranks(mesh.get_group("shard"))}

    results = SimulatedEngine().run(nodes, load_cluster("dgx-a100"), workers=16).results
    assert results == [{0}] * 8 + [{1}] * 8


@pytest.mark.multi
def test_real_processes_have_the_groups_of_simulated_ones():
    simulated = SimulatedEngine().run(sums, load_cluster("ethernet-10g"), workers=4).results
    assert simulated[1] == ([4.0, 1.0], [[0, 1], [2, 3]], 2)
    assert RealEngine().run(sums, load_cluster("ethernet-10g"), workers=4).results == simulated


def test_one_dimension_is_the_group_of_the_workers():
    def same(ctx):
        return ctx.mesh(("shard", 3)).get_group() is ctx.workers

    assert all(SimulatedEngine().run(same, load_cluster("ethernet-10g"), workers=3).results)


def test_sizes_that_do_not_fit_are_refused():
    def main(ctx):
        with pytest.raises(ConfigurationError, match=r"replica 2 x shard 2 has 4 place\(s\) for 3 worker"):
            ctx.mesh(("replica", 2), ("shard", 2))
        return True

    assert SimulatedEngine().run(main, load_cluster("ethernet-10g"), workers=3).results == [True] * 3
