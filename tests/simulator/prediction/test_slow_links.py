"""Predictions in which one link limits the job: that of a node, or that of an elastic job's server."""

import pytest

import geartrain as gt
from benchmarks.common.tasks import cpu_cluster
from benchmarks.speed.auto_large import gpu_cluster

ELASTIC = gpu_cluster({"rtx-4090": 4}, "100 Mbit/s", "1 ms", server="80 Mbit/s")


def test_one_slow_link_is_a_limit_of_bandwidth():
    cluster = cpu_cluster(1, "10 Gbit/s", "50 us", overrides={"links": [{"node": 3, "bandwidth": "2 Mbit/s"}]})
    (prediction,) = gt.predict("alexnet", cluster=cluster, workers=4, strategies="ddp")
    assert prediction.explanation.bound == "bandwidth"


@pytest.mark.parametrize("simulate", [False, pytest.param(True, marks=pytest.mark.extended)])
def test_all_traffic_crosses_the_server(simulate):
    (prediction,) = gt.predict("alexnet", cluster=ELASTIC, workers=4, strategies="ddp", simulate=simulate)
    assert prediction.step_time == pytest.approx(4 * prediction.bytes_per_rank / 10e6, rel=0.01)


def test_a_strategy_that_is_not_elastic_is_refused():
    assert gt.predict("alexnet", cluster=ELASTIC, workers=4, strategies="fsdp").failed


@pytest.mark.extended
def test_the_efficiency_of_auto_counts_only_the_workers_that_train():
    (auto,) = gt.predict("alexnet", cluster=ELASTIC, workers=4, strategies="auto:exact=true")
    assert auto.choice.spec.ranks == 1
    assert auto.efficiency > 0.8
