"""Our DT-FM gives the same answers as other people's code."""

import pytest

from geartrain.papers.dt_fm.genetic_search import evolve_stage_assignment, initial_stage_assignments
from geartrain.papers.dt_fm.method import DTFM
from geartrain.papers.dt_fm.placement_cost import StagePlacementCost, pairwise_latency_and_bandwidth
from geartrain.papers.shared.setups import changed_cluster
from geartrain.simulator.cluster.placement import Placement
from tests.papers.outside import inputs
from tests.papers.outside.recorded import recorded


def dt_fm_cost(cluster):
    expected = recorded("dt_fm")
    latency, bandwidth = pairwise_latency_and_bandwidth(Placement(changed_cluster(cluster), 64))
    return StagePlacementCost(latency, bandwidth, 8, expected["gradient_bytes"], expected["activation_bytes"])


@pytest.mark.extended
@pytest.mark.parametrize("cluster", recorded("dt_fm")["costs"])
def test_dt_fm_cost_on_our_presets(cluster):
    cost = dt_fm_cost(cluster)
    for seed, (gradient_seconds, pipeline_seconds) in enumerate(recorded("dt_fm")["costs"][cluster]):
        stages = inputs.stage_assignment(seed)
        assert cost.gradient_sync_seconds(stages) == pytest.approx(gradient_seconds)
        assert cost.total_seconds(stages) == pytest.approx(gradient_seconds + pipeline_seconds)


@pytest.mark.extended
def test_dt_fm_search():
    cost = dt_fm_cost("dtfm-worldwide")
    stages = evolve_stage_assignment(cost, initial_stage_assignments(cost), DTFM().trials, seed=0)
    assert cost.total_seconds(stages) == pytest.approx(recorded("dt_fm")["best"])
