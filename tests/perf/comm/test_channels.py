"""Collectives over several cards: who sends what, counted by hand, and their times, held against the simulator's."""

from __future__ import annotations

import math
from collections import Counter
from itertools import pairwise

import pytest
import torch
import torch.distributed as dist

from geartrain.common.errors import UnknownName
from geartrain.engines.simulated.engine import SimulatedEngine
from geartrain.perf.cluster.load import parse_cluster
from geartrain.perf.cluster.placement import Placement
from geartrain.perf.comm.channels import CHANNELS, _two_trees, _zigzag, channels
from geartrain.perf.comm.on_topology import native_collective, place_collective, together, transfer_time

EVERY = [(kind, name) for kind, names in CHANNELS.items() for name in names]
NODES = (0, 0, 0, 0, 1, 1, 1, 1, 2, 2, 2, 2)  # three of four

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
        assert channels(kind, name, NODES).numels(numel).sum() == total * numel


@pytest.mark.parametrize(("kind", "name"), EVERY)
@pytest.mark.parametrize("nodes", [(0, 0), (0, 1), (0, 0, 1), (0, 0, 0, 1, 2, 2), (5, 3, 5, 3)])
def test_nodes_of_unequal_size(kind, name, nodes):
    form = channels(kind, name, nodes)
    assert set(form.sources.tolist()) | set(form.targets.tolist()) == set(range(len(nodes)))
    assert (form.numels(13) >= 0).all() and len(form.numels(13)) == len(form.sources)
    assert form.outer + form.inner >= 1
    assert (form.outer > 0) == (len(set(nodes)) > 1)


def test_rings_use_all_ways_within_a_node_and_each_card_once():
    form = channels("all_gather", "rings", NODES)
    pairs = list(zip(form.sources.tolist(), form.targets.tolist(), strict=True))
    within = {(source, target) for source, target in pairs if NODES[source] == NODES[target]}
    assert within == {(a, b) for a in range(12) for b in range(12) if a != b and NODES[a] == NODES[b]}
    between = [(source, target) for source, target in pairs if NODES[source] != NODES[target]]
    assert sorted(source for source, _ in between) == sorted(target for _, target in between) == list(range(12))
    alone = channels("all_gather", "rings", (0,) * 8)
    assert len(alone.sources) == 56 and set(alone.numels(8 * 7).tolist()) == {7}
    ways = [pair for first in range(8) for pair in pairwise(_zigzag(8, first))]
    assert len(ways) == len(set(ways)) == 56


@pytest.mark.parametrize("size", range(2, 20))
def test_a_node_has_children_in_one_tree_only(size):
    first, second = _two_trees(size)
    assert len(first) == len(second) == size - 1
    assert len(set(first.values()) & set(second.values())) == size % 2  # with an odd number, one root has
    assert max(Counter(first.values()).values()) <= 2


def test_an_algorithm_that_is_none():
    with pytest.raises(UnknownName, match="algorithm of all_gather over channels is called 'double_tree'"):
        channels("all_gather", "double_tree", (0, 1))


CALLS = {
    "all_reduce": lambda x, group, size: dist.all_reduce(x, group=group),
    "reduce_scatter": lambda x, group, size: dist.reduce_scatter_single(x[: len(x) // size].clone(), x, group=group),
    "all_gather": lambda x, group, size: dist.all_gather_single(x, x[: len(x) // size].clone(), group=group),
    "broadcast": lambda x, group, size: dist.broadcast(x, group_src=0, group=group),
    "reduce": lambda x, group, size: dist.reduce(x, group_dst=0, group=group),
}


@pytest.mark.parametrize("workers", [3, 12])
def test_simulated_collectives_take_as_long_and_send_as_much_as_their_closed_form(workers):
    numels = (workers, 120 * 1000, 120 * 10_000)

    def main(ctx):
        for call in CALLS.values():
            for numel in numels:
                call(torch.ones(numel), ctx.workers, workers)

    logs = SimulatedEngine().run(main, CLUSTER, workers=workers).logs
    place = Placement(CLUSTER, workers)
    asked = [(kind, numel) for kind in CALLS for numel in numels]
    for at, (kind, numel) in enumerate(asked):
        seconds, traffic = native_collective(place, kind, 4 * numel, 4)
        ops = [log.ops[at] for log in logs]
        assert ops[0].done - max(op.posted for op in ops) == pytest.approx(seconds, rel=1e-9)
        assert [(op.nbytes, op.messages) for op in ops] == [(one.nbytes, one.messages) for one in traffic]


def test_groups_that_communicate_at_the_same_time_share_cards():
    columns = [tuple(range(first, 16, 4)) for first in range(4)]  # one rank of each node: two columns to a card

    def main(ctx):
        (mine,) = (group for group in map(ctx.group, columns) if group is not None)
        dist.all_reduce(torch.ones(250_000), group=mine)

    logs = SimulatedEngine().run(main, CLUSTER, workers=16).logs
    place = Placement(CLUSTER, 16)
    alone = place_collective(place, "all_reduce", columns[0], 1_000_000, element=4)
    shared = together(place, "all_reduce", 1_000_000, columns, element=4)
    assert shared == pytest.approx(alone.fixed + 2 * alone.busy)
    assert logs[0].ops[-1].done - max(log.ops[-1].posted for log in logs) == pytest.approx(shared, rel=1e-9)


def test_messages_cost_their_sender_and_their_receiver():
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


def test_pieces_hide_the_way_but_each_costs_a_message():
    place = Placement(CLUSTER, 16)
    small, large = (place_collective(place, "all_reduce", range(16), nbytes) for nbytes in (64, 1 << 30))
    path = 5e-6 + 2 * 2e-6 + 4 * (10e-6 + 4e-6 + 6e-6)
    assert small.fixed == pytest.approx(path + 5 * small.busy)  # one piece, which all others wait for
    pieces = (1 << 30) / 4 * 2 / (64 << 10)  # of the share that a channel carries, sent twice by the busiest
    best = max(pieces, math.sqrt(5 * large.busy / 3e-6))
    assert large.fixed == pytest.approx(path + 5 * large.busy / best + (best - 1) * 3e-6)
