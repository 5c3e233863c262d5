"""Tests of the predicted quantities on setups small enough to calculate by hand."""

import math

import pytest

from geartrain.common.errors import ClusterError, ConfigurationError, StrategyError, UnknownNameError
from geartrain.papers.validation.predicted_metrics import (
    bus_bandwidth,
    bytes_per_step,
    communication_time,
    efficiency,
    efficiency_ratio,
    exposed_communication_fraction,
    messages_per_step,
    peak_flops_ratio,
    resolve_cluster,
    speedup,
    step_time,
    step_time_ratio,
    synthetic_workload,
    throughput,
    throughput_ratio,
    traffic_factor,
)
from tests.raising import raises_unknown_name

# 10 Gbit/s = 1.25 GB/s and no latency: 4 MB a gradient; forward and backward of a sample take 1 and 2 ms.
CLUSTER = {"base": "ethernet-10g", "topology": {"link": {"latency": "0 s"}}}
MODEL = {"parameters": 1_000_000, "tensors": 4, "forward": "15.7 GFLOP"}
RING = {"strategy": "ddp:bucket_size=none,overlap=false", "cluster": CLUSTER, "workload": MODEL}
SETUP = {**RING, "ranks": 4, "batch": 16}
SECONDS = 2 * 3 / 4 * 4e6 / 1.25e9


@pytest.mark.parametrize("simulate", [False, True])
def test_step_quantities_match_hand_calculation(simulate):
    setting = {**SETUP, "simulate": simulate}
    computing = step_time(**setting) - SECONDS
    assert 0.012 < computing < 0.0121  # and a little for moving gradients and the update
    assert communication_time(**setting) == pytest.approx(SECONDS, rel=1e-9)
    assert exposed_communication_fraction(**setting) == pytest.approx(SECONDS / step_time(**setting), rel=1e-9)
    assert throughput(**setting) == pytest.approx(16 / step_time(**setting), rel=1e-12)
    assert bytes_per_step(**setting) == 6e6
    assert messages_per_step(**setting) == 6
    assert bytes_per_step(of="all", **setting) == 24e6


@pytest.mark.parametrize("simulate", [False, True])
def test_the_busiest_rank_may_be_a_server(simulate):
    setting = {**SETUP, "strategy": "parameter_server", "simulate": simulate}
    assert bytes_per_step(of="worker", **setting) == 4e6
    assert bytes_per_step(of="busiest", **setting) == 16e6


def test_speedups_agree_with_throughput_ratios():
    alone = {**SETUP, "strategy": "single", "ranks": 1}
    weak = throughput(**SETUP) / throughput(**{**alone, "batch": 4})
    assert speedup(**SETUP) == pytest.approx(weak)
    assert efficiency(**SETUP) == pytest.approx(weak / 4)
    strong = step_time(**alone) / step_time(**SETUP)
    assert speedup(scaling="strong", **SETUP) == pytest.approx(strong)
    other = {**SETUP, "strategy": "parameter_server"}
    against = step_time(**other) / step_time(**SETUP)
    assert speedup(baseline="parameter_server", **SETUP) == pytest.approx(against)
    assert step_time_ratio(a=other, b=SETUP) == pytest.approx(against)
    assert throughput_ratio(a=other, b=SETUP) == pytest.approx(1 / against)
    assert efficiency_ratio(a=SETUP, b=SETUP) == 1


def test_traffic_after_last_step_is_excluded():
    """Workers on fast links start the final model averaging while others are still in their last step."""
    sites = {**SETUP, "strategy": "gossipfl:density=0.01", "cluster": "sites-14", "ranks": 14, "batch": 14}
    assert bytes_per_step(**sites, simulate=True) == 4 * 10_000


@pytest.mark.parametrize("simulate", [False, True])
def test_single_worker_throughput_calibrates_compute(simulate):
    setting = {**SETUP, "single_throughput": 50.0, "simulate": simulate}
    assert step_time(**setting) - SECONDS == pytest.approx(4 / 50, rel=0.01)
    assert speedup(**setting) == pytest.approx(throughput(**setting) / 50, rel=1e-6)


def test_strategies_may_be_tables():
    table = {"name": "ddp", "bucket_size": "none", "overlap": False}
    assert step_time(**{**SETUP, "strategy": table}) == step_time(**SETUP)


def test_clusters_may_be_tables():
    faster = resolve_cluster({"base": "ethernet-10g", "topology": {"link": {"bandwidth": "25 Gbit/s"}}})
    assert faster.topology.link.bandwidth == 3.125e9 and faster.topology.link.latency == 50e-6
    other = resolve_cluster({"base": "ethernet-10g", "nodes": [{"device": {"flops": {"fp32": "1 TFLOP/s"}}}]})
    assert (
        other.nodes[0].device.peak_flops_for_dtype("fp32") == 1e12
        and other.nodes[0].device.peak_flops_for_dtype("fp64") == 7.8e12
    )
    assert peak_flops_ratio(a="ethernet-10g", b={"base": "ethernet-10g"}) == 1
    matrix = {
        "kind": "matrix",
        "bandwidth": [["-", "1 GB/s"], ["1 GB/s", "-"]],
        "latency": [["-", "0 s"], ["0 s", "-"]],
    }
    sites = resolve_cluster({"base": "ethernet-10g", "nodes": [{"count": 2}], "topology": matrix})
    assert sites.topology.kind == "matrix"
    with pytest.raises(ClusterError, match=r"topology\.link\.bandwith: .*'bandwidth'"):
        resolve_cluster({"base": "ethernet-10g", "topology": {"link": {"bandwith": "25 Gbit/s"}}})
    with pytest.raises(ClusterError, match="nodes: missing"):
        resolve_cluster({"name": "half"})


def test_workloads_may_be_tables():
    workload = synthetic_workload({"parameters": 10, "tensors": 3, "forward": "6 FLOP", "backward": "9 FLOP"})
    assert [p.numel for p in workload.parameters] == [4, 3, 3]
    assert sum(layer.backward_flop for layer in workload.layers) == 9
    with raises_unknown_name("workload key", "parameter", closest="parameters"):
        synthetic_workload({"parameter": 10})
    with pytest.raises(ConfigurationError, match="integers"):
        synthetic_workload({"parameters": 1.5})


def test_traffic_factor_and_bus_bandwidth_match_ring_formulas():
    assert traffic_factor(collective="all_reduce", ranks=8, size=8000, algorithm="ring") == 1.75
    given = {"collective": "all_reduce", "cluster": CLUSTER, "algorithm": "ring", "size": 8_000_000}
    assert bus_bandwidth(ranks=8, **given) == pytest.approx(1.25e9)
    assert bus_bandwidth(ranks=2, **given) == pytest.approx(1.25e9)
    slow = {**given, "cluster": "ethernet-10g", "size": 8}
    assert bus_bandwidth(ranks=2, **slow) == pytest.approx(8 / (2 * 50e-6), rel=1e-3)


@pytest.mark.parametrize(
    ("changes", "error", "message"),
    [
        ({"rank": 4}, UnknownNameError, "'rank'.*'ranks'"),
        ({"strategy": "ddpp"}, UnknownNameError, "did you mean 'ddp'"),
        ({"workload": "resnet51"}, UnknownNameError, "did you mean 'resnet50'"),
        ({"strategy": "single"}, StrategyError, "one process"),
    ],
)
def test_invalid_setup_raises(changes, error, message):
    with pytest.raises(error, match=message):
        step_time(**{**SETUP, **changes})


def test_missing_or_unknown_arguments_are_named():
    with pytest.raises(ConfigurationError, match="missing: ranks, batch"):
        step_time(**RING)
    with raises_unknown_name("scaling", "week"):
        speedup(scaling="week", **SETUP)
    with pytest.raises(UnknownNameError, match="traffic scope"):
        bytes_per_step(of="server", **SETUP)
    assert not math.isnan(step_time(**SETUP))
