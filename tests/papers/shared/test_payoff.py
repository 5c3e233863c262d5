"""The plotted speedups agree with closed forms, and both sides get the same workers and tuning."""

import pytest

from geartrain.papers.shared.lab import FullSizeJob, Lab
from geartrain.papers.shared.payoff import find_payoff
from geartrain.papers.shared.quantities import QUANTITIES
from geartrain.papers.shared.setups import uniform_workload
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


@pytest.mark.extended
def test_speedups_over_bandwidth_agree_with_the_closed_form():
    payoff = find_payoff(LAB, JOB, "local", "local_sgd:period=4", "bandwidth", sample_ratios=[0.5], factors=(0.01,))
    points = payoff.plot.lines["local"]
    assert [bandwidth for bandwidth, _ in points] == pytest.approx([LINK.bandwidth / n for n in (100, 10, 1)])
    assert payoff.speedup == points[-1][1]
    compute = step_time(JOB.alone(), "single")
    for bandwidth, speedup in points:  # It takes twice the steps, with a quarter of the exchanges.
        exchange = NBYTES / (bandwidth * LINK.efficiency)
        assert speedup == pytest.approx((compute + exchange) / (2 * (compute + exchange / 4)), rel=0.03)


def test_speedups_over_latency_agree_with_the_hops_of_a_ring():
    ring = "ddp:exchange=ring"
    seconds = step_time(JOB, ring)
    payoff = find_payoff(LAB, JOB, "fixed", Timed("fixed", lambda job: seconds), "latency", baselines=[ring])
    for latency, speedup in payoff.plot.lines["fixed"]:
        assert speedup == pytest.approx(1 + 2 * (latency - LINK.latency) / seconds, rel=0.01)  # two hops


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
