"""Break-even points agree with a closed form and with simulation, and both sides get the same workers and tuning."""

import math
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from geartrain.papers.shared.findings import against_today
from geartrain.papers.shared.lab import FullSizeJob, Lab
from geartrain.papers.shared.payoff import find_payoff, winning_ranges
from geartrain.papers.shared.quantities import QUANTITIES
from geartrain.papers.shared.setups import changed_cluster, uniform_workload
from geartrain.papers.shared.tuning import Timed, step_time, tune
from geartrain.simulator.cluster import Placement, load_cluster

LAB = Lab("default")
NBYTES = 40e6
JOB = FullSizeJob(
    workload=uniform_workload("tensor", parameters=10_000_000, forward_flop=1e10),
    cluster="ethernet-1g",
    workers=2,
    batch=64,
)
LINK = load_cluster("ethernet-1g").topology.link
LOCAL = {"local": "local_sgd:period=4"}


@given(st.floats(2, 500))
def test_break_even_of_a_power_law(point):
    grid = (1, 10, 100, 1000)
    assert winning_ranges(lambda x: [point / x], grid) == [(1, pytest.approx(point, rel=0.02))]
    assert winning_ranges(lambda x: [x / point], grid) == [(pytest.approx(point, rel=0.02), 1000)]


@pytest.mark.parametrize("ratios", [[1.02], [0.9, 1.5, 1.6], [math.nan], [0.0]])
def test_ties_and_lucky_seeds_never_pay(ratios):
    assert winning_ranges(lambda x: ratios if x == 10 else [0.5], (1, 10, 100)) == []


@pytest.mark.extended
def test_break_even_bandwidth_agrees_with_the_closed_form_and_with_simulation():
    today = find_payoff(LAB, JOB, LOCAL, "bandwidth", sample_ratios=[0.5])
    ((lowest, point),) = today.payoff.faster
    assert lowest == LINK.bandwidth / 100
    # With twice the steps and a quarter of the exchanges, 2 (C + M / 4B) = C + M / B at B = M / 2C.
    compute = step_time(JOB.alone(), "single")
    assert point * LINK.efficiency == pytest.approx(NBYTES / (2 * compute), rel=0.03)

    job = replace(JOB, cluster=changed_cluster("ethernet-1g", topology={"link": {"bandwidth": f"{point:.0f} B/s"}}))
    local_time = LAB.simulate(job, LOCAL["local"]).step_time
    assert 2 * local_time == pytest.approx(LAB.simulate(job, today.baseline).step_time, rel=0.02)


def test_break_even_latency_of_a_ring():
    ring = "ddp:exchange=ring"
    slower = Timed("20 ms slower", lambda job: step_time(JOB, ring) + 0.02)
    ((point, _),) = find_payoff(LAB, JOB, {"fixed": slower}, "latency", baselines=[ring]).payoff.faster
    assert point == pytest.approx(LINK.latency + 0.02 / 2, rel=0.02)  # two hops


@pytest.mark.parametrize(("cluster", "workers"), [("ethernet-1g", 2), ("ts4", 4), ("p3", 16)])
def test_bandwidth_changes_between_the_first_and_the_last_worker(cluster, workers):
    def bandwidth(placement):
        return min(placement.links[link].capacity for link in placement.route(0, workers - 1).links)

    before = Placement(load_cluster(cluster), workers)
    slower, _ = QUANTITIES["bandwidth"].scale(before, 0.1)
    assert bandwidth(Placement(slower, workers)) == pytest.approx(bandwidth(before) / 10)


@pytest.mark.extended
def test_tuning_keeps_named_options():
    job = FullSizeJob(workload="alexnet", cluster="ethernet-1g", workers=2, batch=16)
    method = "parameter_server:servers=1,placement=dedicated"
    tuned = tune(job, method)
    assert (tuned.servers, tuned.placement) == (1, "dedicated") and step_time(job, tuned) < step_time(job, method)


@pytest.mark.parametrize(("speedups", "mean"), [([1.0, 1.5], 1.25), (0.96, 0.96), ([2.0, 0.0], None)])
def test_the_speedup_is_the_mean_unless_a_seed_missed_the_target(speedups, mean):
    comparison = against_today("ddp", "step time", speedups)
    assert comparison.speedup == mean
    assert [value for _, value in comparison.as_table().rows] == ["ddp", comparison.text]
