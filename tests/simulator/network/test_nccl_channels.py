"""Tests of multi-NIC collectives against hand counts and the simulator."""

from __future__ import annotations

import math
from collections import Counter
from itertools import pairwise

import pytest
import torch
import torch.distributed as dist

from geartrain.simulator.cluster.files import parse_cluster
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.network.nccl_channels import (
    CHANNEL_ALGORITHMS,
    _double_tree_parents,
    _zigzag_rank_order,
    build_channel_pattern,
)
from geartrain.simulator.network.transfer_times import (
    native_collective_cost,
    route_collective,
    transfer_time,
)
from geartrain.simulator.simulated.engine import SimulatedEngine
from tests.raising import raises_unknown_name
from tests.simulator.network.concurrent import concurrent_collectives_time

ALL_ALGORITHMS = [(kind, name) for kind, names in CHANNEL_ALGORITHMS.items() for name in names]
NODES = (0, 0, 0, 0, 1, 1, 1, 1, 2, 2, 2, 2)  # three nodes of four ranks

CLUSTER = parse_cluster("""
name = "nics"
source = "chosen"
[[nodes]]
count = "any"
devices_per_node = 4
device = "t4"
[topology]
kind = "two_level"
nodes_per_switch = 2
oversubscription = 2.0
core_latency = "4 us"
nics = 2
link = {bandwidth = "1 GB/s", latency = "10 us", transport = {name = "TCP", message_overhead = "3 us", source = "-"}}
intra_node = { bandwidth = "6 GB/s", latency = "2 us" }
intra_node_pair_bandwidth = "3 GB/s"
[collectives]
launch_overhead = "5 us"
segment_size = "64 KiB"
""")


@pytest.mark.parametrize(
    ("kind", "name", "total"),
    [
        ("all_reduce", "double_tree", 3 * 2 * 3 + 2 * 2),  # to and from a rank of each node, and on two edges
        ("all_reduce", "rings", 2 * 11),
        ("reduce_scatter", "rings", 11),
        ("all_gather", "rings", 11),
        ("broadcast", "rings", 11),
        ("reduce", "rings", 11),
    ],
)
def test_all_elements_are_sent_once(kind, name, total):
    for numel in (2400, 2401, 7):
        assert build_channel_pattern(kind, name, NODES).numels(numel).sum() == total * numel


@pytest.mark.parametrize(("kind", "name"), ALL_ALGORITHMS)
@pytest.mark.parametrize("nodes", [(0, 0), (0, 1), (0, 0, 1), (0, 0, 0, 1, 2, 2), (5, 3, 5, 3)])
def test_unequal_nodes_give_valid_pattern(kind, name, nodes):
    form = build_channel_pattern(kind, name, nodes)
    assert set(form.sources.tolist()) | set(form.targets.tolist()) == set(range(len(nodes)))
    assert (form.numels(13) >= 0).all() and len(form.numels(13)) == len(form.sources)
    assert form.inter_node_hops + form.intra_node_hops >= 1
    assert (form.inter_node_hops > 0) == (len(set(nodes)) > 1)


def test_rings_use_all_intra_node_pairs_and_each_nic_once():
    form = build_channel_pattern("all_gather", "rings", NODES)
    pairs = list(zip(form.sources.tolist(), form.targets.tolist(), strict=True))
    within = {(source, target) for source, target in pairs if NODES[source] == NODES[target]}
    assert within == {(a, b) for a in range(12) for b in range(12) if a != b and NODES[a] == NODES[b]}
    between = [(source, target) for source, target in pairs if NODES[source] != NODES[target]]
    assert sorted(source for source, _ in between) == sorted(target for _, target in between) == list(range(12))
    alone = build_channel_pattern("all_gather", "rings", (0,) * 8)
    assert len(alone.sources) == 56 and set(alone.numels(8 * 7).tolist()) == {7}
    ways = [pair for first in range(8) for pair in pairwise(_zigzag_rank_order(8, first))]
    assert len(ways) == len(set(ways)) == 56


@pytest.mark.parametrize("size", range(2, 20))
def test_a_node_has_children_in_one_tree_only(size):
    first, second = _double_tree_parents(size)
    assert len(first) == len(second) == size - 1
    assert len(set(first.values()) & set(second.values())) == size % 2  # for odd sizes, one root has children in both
    assert max(Counter(first.values()).values()) <= 2


def test_unknown_algorithm_raises():
    with raises_unknown_name("multi-channel all_gather algorithm", "double_tree"):
        build_channel_pattern("all_gather", "double_tree", (0, 1))


CALLS = {
    "all_reduce": lambda x, group, size: dist.all_reduce(x, group=group),
    "reduce_scatter": lambda x, group, size: dist.reduce_scatter_single(x[: len(x) // size].clone(), x, group=group),
    "all_gather": lambda x, group, size: dist.all_gather_single(x, x[: len(x) // size].clone(), group=group),
    "broadcast": lambda x, group, size: dist.broadcast(x, group_src=0, group=group),
    "reduce": lambda x, group, size: dist.reduce(x, group_dst=0, group=group),
}


@pytest.mark.parametrize("workers", [3, 12])
def test_simulated_time_and_traffic_match_analytical_model(workers):
    numels = (workers, 120 * 1000, 120 * 10_000)

    def main(ctx):
        for call in CALLS.values():
            for numel in numels:
                call(torch.ones(numel), ctx.workers, workers)

    logs = SimulatedEngine().run(main, CLUSTER, workers=workers).logs
    place = Placement(CLUSTER, workers)
    requested = [(kind, numel) for kind in CALLS for numel in numels]
    for at, (kind, numel) in enumerate(requested):
        seconds, traffic = native_collective_cost(place, kind, 4 * numel, 4)
        ops = [log.ops[at] for log in logs]
        assert ops[0].done - max(op.posted for op in ops) == pytest.approx(seconds, rel=1e-9)
        assert [(op.nbytes, op.messages) for op in ops] == [(one.nbytes, one.messages) for one in traffic]


def test_concurrent_groups_share_nics():
    columns = [tuple(range(first, 16, 4)) for first in range(4)]  # one rank per node, two groups per NIC

    def main(ctx):
        (mine,) = (group for group in map(ctx.group, columns) if group is not None)
        dist.all_reduce(torch.ones(250_000), group=mine)

    logs = SimulatedEngine().run(main, CLUSTER, workers=16).logs
    place = Placement(CLUSTER, 16)
    alone = route_collective(place, "all_reduce", columns[0], 1_000_000, element_size=4)
    shared = concurrent_collectives_time(place, "all_reduce", 1_000_000, columns, element_size=4)
    assert shared == pytest.approx(alone.overhead_seconds + 2 * alone.transmission_seconds)
    assert logs[0].ops[-1].done - max(log.ops[-1].posted for log in logs) == pytest.approx(shared, rel=1e-9)


def test_message_overhead_applies_at_both_ends():
    def main(ctx):
        for _ in range(2):
            if ctx.rank == 0:
                dist.send(torch.ones(250_000), 4)
            elif ctx.rank == 4:
                dist.recv(torch.ones(250_000), 0)
        return ctx.clock.now()

    times = SimulatedEngine().run(main, CLUSTER, workers=5).results
    one = transfer_time(Placement(CLUSTER, 5), [(0, 4, 1_000_000)])
    assert one == pytest.approx(3e-6 + 10e-6 + 3e-6 + 1e-3)
    assert (times[0], times[4]) == pytest.approx(
        (one + 3e-6 + 1e-3, 2 * one)
    )  # the second is received once the first is there


def test_segments_trade_pipeline_fill_for_message_overhead():
    place = Placement(CLUSTER, 16)
    small, large = (route_collective(place, "all_reduce", range(16), nbytes) for nbytes in (64, 1 << 30))
    path = 5e-6 + 2 * 2e-6 + 4 * (10e-6 + 4e-6 + 6e-6)
    assert small.overhead_seconds == pytest.approx(
        path + 5 * small.transmission_seconds
    )  # a single segment, so hops do not overlap
    pieces = (1 << 30) / 4 * 2 / (64 << 10)  # a channel's shard, which the busiest rank sends twice
    best = max(pieces, math.sqrt(5 * large.transmission_seconds / 3e-6))
    assert large.overhead_seconds == pytest.approx(path + 5 * large.transmission_seconds / best + (best - 1) * 3e-6)
