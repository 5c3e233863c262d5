"""Tests that simulated step times of `ddp` match the cost model for each all-reduce."""

import pytest

from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.cluster.spec import CollectivesConfig
from geartrain.simulator.compute.models import DEFAULT_COMPUTE
from geartrain.simulator.costs.model import CostModel
from geartrain.simulator.models.tracing.tracer import task_workload
from geartrain.simulator.simulated.engine import SimulatedEngine
from geartrain.strategies import parse
from geartrain.trainer.loop.trainer import Trainer
from tests.comm.collectives.test_times import STAR, make_cluster
from tests.papers.ps_p2p_ring.test_ps_p2p_ring import LinearStackTask, step_time
from tests.tiers import slow


def simulated_and_predicted(settings, cluster, workers):
    strategy = parse(f"ddp:{settings}")
    task = LinearStackTask()
    batch = 16_384 * workers
    training = Trainer(strategy=strategy, task=task, steps=2, batch=batch)
    record = SimulatedEngine(DEFAULT_COMPUTE).run(training, cluster, workers=workers, meta=True)
    return step_time(record), CostModel.of(strategy).step_cost(
        task_workload(task), Placement(cluster, workers), batch
    ).step_time


@pytest.mark.extended
@pytest.mark.parametrize("exchange", ["ring", "halving_doubling", "tree", "hierarchical"])
@pytest.mark.parametrize("settings", ["bucket_size=270kB", "overlap=false,bucket_size=none"])
@pytest.mark.parametrize("workers", [2, 4])
def test_step_time_matches_cost_model_on_star(exchange, settings, workers):
    simulated, predicted = simulated_and_predicted(f"{settings},exchange={exchange}", STAR, workers)
    assert simulated == pytest.approx(predicted, rel=1e-2)


@pytest.mark.parametrize("exchange", ["halving_doubling", "hierarchical"])
@pytest.mark.parametrize(("per_node", "workers"), [(2, 4), (4, 8)])
def test_step_time_matches_cost_model_on_multi_device_nodes(exchange, per_node, workers):
    settings = f"overlap=false,bucket_size=270kB,exchange={exchange}"
    simulated, predicted = simulated_and_predicted(settings, make_cluster(per_node), workers)
    assert simulated == pytest.approx(predicted, rel=1e-2)


@pytest.mark.extended
def test_hierarchical_beats_ring_on_multi_device_nodes():
    steps = {
        exchange: simulated_and_predicted(f"overlap=false,bucket_size=270kB,exchange={exchange}", make_cluster(4), 16)[
            0
        ]
        for exchange in ("ring", "hierarchical")
    }
    assert steps["hierarchical"] < steps["ring"]


# CI takes three workers, which also need the extra rounds of the algorithms for powers of two.
@pytest.mark.extended
@pytest.mark.parametrize("algorithm", [None, "ring", "halving_doubling", "recursive_doubling", "tree"])
@pytest.mark.parametrize("settings", ["bucket_size=270kB", "overlap=false,bucket_size=none"])
@pytest.mark.parametrize("workers", [3, slow(4)])
def test_step_time_matches_cost_model_for_native_algorithms(algorithm, settings, workers):
    """Some algorithms leave a rank's link idle at times, so bytes and latencies alone are not enough."""
    cluster = STAR.model_copy(update={"collectives": CollectivesConfig(all_reduce=algorithm)})
    simulated, predicted = simulated_and_predicted(settings, cluster, workers)
    assert simulated == pytest.approx(predicted, rel=1e-2)
