"""Tests that `ctx.mesh` builds a node-aligned `DeviceMesh` on every engine."""

import pytest
import torch
import torch.distributed as dist

from geartrain.common.errors import ConfigurationError
from geartrain.runtime.real.engine import RealEngine
from geartrain.simulator.cluster.files import load_cluster
from geartrain.simulator.engine import RealEngineAdapter
from geartrain.simulator.simulated.engine import SimulatedEngine


def sum_ranks_per_dim(ctx):
    """Return the all-reduced ranks along each mesh dimension, the mesh, and the size of "shard"."""
    mesh = ctx.mesh(("replica", 2), ("shard", ctx.num_workers // 2))
    found = []
    for name in ("replica", "shard"):
        number = torch.tensor([float(ctx.rank)])
        dist.all_reduce(number, group=mesh.get_group(name))
        found.append(number.item())
    return found, mesh.mesh.tolist(), mesh["shard"].size()


def test_last_dimension_stays_within_a_node():
    def nodes(ctx):
        mesh = ctx.mesh(("replica", 2), ("shard", 8))
        return {ctx.nodes[rank] for rank in dist.get_process_group_ranks(mesh.get_group("shard"))}

    results = SimulatedEngine().run(nodes, load_cluster("dgx-a100"), workers=16).results
    assert results == [{0}] * 8 + [{1}] * 8


@pytest.mark.multi
def test_real_mesh_matches_simulated_mesh():
    simulated = SimulatedEngine().run(sum_ranks_per_dim, load_cluster("ethernet-10g"), workers=4).results
    assert simulated[1] == ([4.0, 1.0], [[0, 1], [2, 3]], 2)
    assert (
        RealEngineAdapter(RealEngine()).run(sum_ranks_per_dim, load_cluster("ethernet-10g"), workers=4).results
        == simulated
    )


def test_one_dimensional_mesh_reuses_worker_group():
    def same(ctx):
        return ctx.mesh(("shard", 3)).get_group() is ctx.workers

    assert all(SimulatedEngine().run(same, load_cluster("ethernet-10g"), workers=3).results)


def test_mismatched_mesh_size_raises():
    def main(ctx):
        with pytest.raises(ConfigurationError, match=r"4 rank.*3 worker"):
            ctx.mesh(("replica", 2), ("shard", 2))
        return True

    assert SimulatedEngine().run(main, load_cluster("ethernet-10g"), workers=3).results == [True] * 3
