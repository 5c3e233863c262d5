"""Tests that cached results are reused for identical inputs and never for different ones."""

from geartrain.common.cache import IdentityKey, LRUCache
from geartrain.simulator.cluster.files import load_cluster
from geartrain.simulator.cluster.overrides import NodeOverride, Overrides
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.compute.models import ConstantCompute, MeasuredCompute, step_times
from geartrain.simulator.compute.op_table import TimingTable
from geartrain.simulator.network.transfer_times import native_collective_cost
from geartrain.simulator.step_cost import Traffic, sum_traffic
from geartrain.simulator.workload.spec import Layer, Workload

CLUSTER = load_cluster("ethernet-10g")
DEVICE = CLUSTER.nodes[0].device


def workload(name):
    return Workload(name=name, source="chosen", layers=(Layer(name="a", forward_flop=1.0),))


def test_cache_evicts_least_recently_used():
    made = []
    cache = LRUCache[int](2)

    def get(key):
        return cache.get_or_compute(key, lambda: made.append(key) or len(made))

    assert [get("a"), get("b"), get("a")] == [1, 2, 1]
    assert [get("c"), get("a"), get("b")] == [3, 1, 4]


def test_identity_key_distinguishes_equal_objects():
    one = ConstantCompute(1.0)
    other = ConstantCompute(1.0)
    assert one == other
    assert IdentityKey(one) == IdentityKey(one) != IdentityKey(other)


def test_step_times_are_cached_per_compute_model():
    first, second = (MeasuredCompute(TimingTable("here", "today", 1, "empty", {})) for _ in range(2))
    assert step_times(workload("w"), DEVICE, 3, first) is step_times(workload("w"), DEVICE, 3, first)
    assert step_times(workload("w"), DEVICE, 3, first) == step_times(workload("w"), DEVICE, 3, second)
    assert first.report()[1] == second.report()[1]  # both count the ops missing from the table


def test_collective_costs_are_cached_per_placement_and_arguments():
    place = Placement(CLUSTER, 4)
    found = native_collective_cost(place, "all_reduce", 4000, 4)
    assert native_collective_cost(place, "all_reduce", 4000, 4)[1] is found[1]
    assert native_collective_cost(place, "all_reduce", 8000, 4) != found
    assert native_collective_cost(place, "all_gather", 4000, 4) != found
    assert native_collective_cost(place, "all_reduce", 4000, 4, ranks=(0, 1)) != found
    assert native_collective_cost(Placement(CLUSTER, 4), "all_reduce", 4000, 4) == found


def test_traffic_of_repeated_exchanges_is_exact():
    part = (Traffic(nbytes=3, messages=1), Traffic(nbytes=10**15 + 1, messages=2))
    other = (Traffic(nbytes=1, messages=0), Traffic())
    sent = sum_traffic([part, other, part, part], 2)
    assert sent == (Traffic(nbytes=10, messages=3), Traffic(nbytes=3 * 10**15 + 3, messages=6))
    assert sum_traffic([], 2) == (Traffic(), Traffic())


def test_distinct_ranks_has_one_rank_per_speed():
    slow = Overrides(nodes=(NodeOverride(node=2, speed=0.5), NodeOverride(node=3, speed=0.5)))
    assert Placement(CLUSTER, 5).representative_ranks == (0,)
    assert Placement(CLUSTER.model_copy(update={"overrides": slow}), 5).representative_ranks == (0, 2)
