"""Automatic options of parallel layouts, without and with a cost model."""

import pytest

from geartrain.common.errors import StrategyError, UnknownNameError
from geartrain.core.job_shape import JobShape
from geartrain.simulator.cluster import load_cluster
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.costs.resolution import resolve_with_costs
from geartrain.strategies import parse

TWO_NODES = JobShape(nodes=(0, 0, 1, 1), batch=12)


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ("fsdp", "fsdp"),
        ("hsdp", "hsdp:dp_shard=2"),
        ("pipeline", "pipeline:pp=4,num_microbatches=6"),
        ("megatron:pp=2,microbatch_size=2", "megatron:pp=2,microbatch_size=2,num_microbatches=3"),
        ("parallel:pp=2", "parallel:pp=2,num_microbatches=6"),
    ],
)
def test_options_follow_from_nodes_and_batch(given, expected):
    resolved = parse(given).resolve_options(TWO_NODES)
    assert resolved == parse(expected)
    assert resolved.resolve_options(TWO_NODES) == resolved


def test_slow_node_needs_a_sample_for_each_microbatch():
    strategy = parse("fsdp:num_microbatches=4")
    assert strategy.resolve_options(JobShape(nodes=(0, 1), batch=8)) == strategy
    with pytest.raises(StrategyError, match="num_microbatches=4"):
        strategy.resolve_options(JobShape(nodes=(0, 1), batch=8, speeds=(3.0, 1.0)))


@pytest.mark.parametrize("name", ["parallel", "megatron"])
def test_simulator_rejects_unknown_framework(name):
    strategy = parse(f"{name}:framework=torchtitn")
    with pytest.raises(UnknownNameError, match="torchtitan"):
        resolve_with_costs(strategy, None, Placement(load_cluster("ethernet-10g"), 2), 8)
