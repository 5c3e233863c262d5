"""DT-FM's objective and search, and the prediction of pipelines on unequal links."""

from dataclasses import replace
from itertools import pairwise, permutations

import numpy as np
import pytest

import geartrain as gt
from geartrain.papers.dt_fm.genetic_search import (
    evolve_stage_assignment,
    initial_stage_assignments,
)
from geartrain.papers.dt_fm.placement_cost import (
    StagePlacementCost,
    bottleneck_matching,
    pairwise_latency_and_bandwidth,
    shortest_hamiltonian_path,
)
from geartrain.simulator.cluster import Placement, load_cluster
from geartrain.simulator.compute.models import DEFAULT_COMPUTE
from geartrain.simulator.costs.model import CostModel
from geartrain.simulator.costs.resolution import resolve_with_costs
from geartrain.simulator.simulated.engine import SimulatedEngine
from geartrain.simulator.timing_only.task import TimingOnlyTask
from tests.conformance.harness import StepRunner, run
from tests.papers.shared.layout_searches import linked_by, nodes_of, small_llama


def random_symmetric(size, seed, diagonal=0.0):
    table = np.random.default_rng(seed).uniform(0.1, 1, (size, size))
    return np.where(np.eye(size), diagonal, table * table.T)


def pairings(devices):
    if not devices:
        yield []
    for partner in devices[1:]:
        for rest in pairings([device for device in devices[1:] if device != partner]):
            yield [(devices[0], partner), *rest]


@pytest.mark.parametrize("size", range(1, 8))
def test_matching_and_path_equal_brute_force(size):
    costs = np.random.default_rng(size).random((size, size))
    orders = list(permutations(range(size)))
    bottleneck, columns = bottleneck_matching(costs)
    assert bottleneck == costs[range(size), columns].max() == costs[range(size), orders].max(axis=1).min()
    distances = random_symmetric(size, size)
    length, path = shortest_hamiltonian_path(distances)
    assert sorted(path) == sorted(columns) == list(range(size))
    assert length == pytest.approx(min(sum(distances[edge] for edge in pairwise(order)) for order in orders))


def test_all_placements_cost_the_same_on_a_homogeneous_network():
    cost = StagePlacementCost(0.1 * (1 - np.eye(12)), np.where(np.eye(12), np.inf, 5.0), 4, 30.0, 7.0)
    for seed in range(3):
        stages = np.random.default_rng(seed).permutation(12).reshape(4, 3)
        assert cost.total_seconds(stages) == pytest.approx(2 * 2 * (0.1 + 30 / 3 / 5) + 2 * 3 * (0.1 + 7 / 5))


@pytest.mark.parametrize("seed", range(4))
def test_search_reaches_the_exhaustive_optimum_under_any_labels(seed):
    latency = random_symmetric(8, seed)
    bandwidth = random_symmetric(8, seed + 10, np.inf)
    original = StagePlacementCost(latency, bandwidth, 4, 3.0, 1.0)
    optimum = min(original.total_seconds(np.array(stages)) for stages in pairings(list(range(8))))
    for labels in (np.arange(8), np.random.default_rng(seed).permutation(8)):
        cost = StagePlacementCost(latency[np.ix_(labels, labels)], bandwidth[np.ix_(labels, labels)], 4, 3.0, 1.0)
        grid = cost.order_devices_into_pipelines(
            evolve_stage_assignment(cost, initial_stage_assignments(cost), gt.DTFM.trials, seed)
        )
        assert grid.shape == (4, 2) and sorted(grid.ravel()) == list(range(8))
        assert cost.total_seconds(grid) == pytest.approx(optimum)


@pytest.mark.parametrize(
    ("scenario", "gigabits_in_code", "as_stages", "as_pipelines"),
    [
        ("datacenter", {25: 3.125}, 16.98, 3.44),
        ("spot", {10: 1.25}, 49.50, 49.50),
        ("two-sites", {10: 5}, 17.65, 16.09),
        ("regional", {}, 39.24, 34.80),
        ("worldwide", {}, 59.44, 49.22),
    ],
)
def test_reference_costs_of_the_published_scenarios(scenario, gigabits_in_code, as_stages, as_pipelines):
    """The presets follow the paper's text. Its code, which gives these costs, has other bandwidths in three cases."""
    latency, bandwidth = pairwise_latency_and_bandwidth(Placement(load_cluster(f"dtfm-{scenario}"), 64))
    for text, code in gigabits_in_code.items():
        bandwidth[bandwidth == text * 125e6] = code * 125e6
    cost = StagePlacementCost(latency, bandwidth, 8, 0.65e9, 0.4712e9)
    blocks = np.arange(64).reshape(8, 8)
    assert [cost.total_seconds(blocks), cost.total_seconds(blocks.T)] == pytest.approx(
        [as_stages, as_pipelines], rel=0.005
    )
    labels = np.ix_(*[np.random.default_rng(0).permutation(64)] * 2)
    shuffled = StagePlacementCost(latency[labels], bandwidth[labels], 8, 0.65e9, 0.4712e9)
    best = shuffled.total_seconds(evolve_stage_assignment(shuffled, initial_stage_assignments(shuffled), 5, 0))
    assert best <= 1.005 * as_pipelines
    if scenario == "worldwide":
        grids = [np.random.default_rng(seed).permutation(64).reshape(8, 8) for seed in range(50)]
        pipeline_seconds = [cost.activation_seconds[grid[:-1], grid[1:]].max(axis=1).sum() for grid in grids]
        random_mean = np.mean(pipeline_seconds) + np.mean([cost.gradient_sync_seconds(grid) for grid in grids])
        assert random_mean == pytest.approx(171.99, rel=0.03) and random_mean > 3 * best


def simulated_seconds(strategy, workload, placement, batch):
    main = StepRunner(resolve_with_costs(strategy, workload, placement, batch), TimingOnlyTask(workload), 1, batch)
    logs = run(SimulatedEngine(DEFAULT_COMPUTE), main, placement.num_workers, meta=True, cluster=placement.cluster).logs
    return max(log.steps[0].end for log in logs)


@pytest.mark.parametrize("schedule", ["gpipe", "1f1b"])
@pytest.mark.parametrize("seed", range(3))
def test_prediction_on_unequal_links_matches_simulation(seed, schedule):
    arguments = small_llama()[1], linked_by(1e5 * random_symmetric(8, seed)), 32
    strategy = gt.Parallel(pp=4, num_microbatches=4, schedule=schedule)
    assert CostModel.of(strategy).step_cost(*arguments).step_time == pytest.approx(
        simulated_seconds(strategy, *arguments), rel=0.05
    )


def test_stages_on_one_node_share_its_link():
    arguments = small_llama()[1], nodes_of(4, workers=8, across=1e5), 32
    strategy = gt.Parallel(pp=4, num_microbatches=4, rank_order=[0, 4, 1, 5, 2, 6, 3, 7])
    # The largest stage assumes that the others send as much. Without sharing, the ratio would be about 0.3.
    assert 1 <= CostModel.of(strategy).step_cost(*arguments).step_time / simulated_seconds(strategy, *arguments) < 1.2


def test_search_equals_brute_force_over_rank_orders():
    arguments = small_llama()[1], linked_by(1e5 * random_symmetric(4, 0)), 8
    result = gt.DTFM(pp=2).search(*arguments)
    times = [
        CostModel.of(replace(result.strategy, rank_order=order)).step_cost(*arguments).step_time
        for order in permutations(range(4))
    ]
    assert result.seconds == pytest.approx(min(times), rel=0.01) and max(times) > 1.2 * min(times)


def test_stages_are_replicated_if_that_beats_sharding_them():
    arguments = small_llama()[1], linked_by(1e5 * random_symmetric(4, 0)), 8
    replicated = gt.DTFM(pp=2).search(*arguments)
    assert replicated.strategy.dp_shard == 1
    assert replicated.seconds < CostModel.of(replace(replicated.strategy, dp_shard=0)).step_cost(*arguments).step_time


def test_communication_overlaps_compute_and_larger_batches_hide_slow_replica_links():
    workload = small_llama()[1]
    strategy = gt.Parallel(pp=2, num_microbatches=4, schedule="gpipe", rank_order=[0, 2, 1, 3])

    def seconds(batch, bandwidth):
        return simulated_seconds(strategy, workload, nodes_of(2, across=bandwidth, within=1e8), batch)

    compute = simulated_seconds(strategy, workload, nodes_of(2, across=1e15, within=1e15), 32)
    communication = simulated_seconds(strategy, workload, nodes_of(2, across=1e2, within=1e2), 32) / 1e6
    assert max(compute, communication) < seconds(32, 1e8) < compute + communication
    assert 1 < seconds(32, 1e6) / seconds(32, 1e8) < seconds(8, 1e6) / seconds(8, 1e8)
