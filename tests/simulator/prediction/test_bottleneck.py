"""Tests of bottlenecks and improvements against hand calculations."""

from dataclasses import replace

import pytest

from geartrain.common.errors import StrategyError
from geartrain.simulator.cluster import LinkSpec
from geartrain.simulator.prediction import bottleneck
from geartrain.simulator.prediction.analytical import predict
from geartrain.simulator.prediction.bottleneck import explain_bottleneck
from geartrain.simulator.prediction.memory_remedy import find_memory_remedies
from tests.simulator.prediction.toy_setup import (
    FLOPS,
    GIBI,
    MEBI,
    RATE,
    cluster,
    fixed_cost,
    make_memory,
    make_prediction,
    make_spec,
    with_last_layer,
    workload,
)

SIZE = 16 * MEBI
COMPUTE = 8 * 4 * 3e9 / FLOPS
COMM_TIME = 1.5 * SIZE / RATE


def gains(explanation):
    return {item.change: item.gain for item in explanation.helps}


def test_slow_network_is_bandwidth_bound():
    slow = make_spec(cluster=cluster(rate=RATE / 100))
    explanation = explain_bottleneck(predict(slow))
    step = COMPUTE + 100 * COMM_TIME
    assert explanation.bound == "bandwidth"
    assert explanation.share == pytest.approx(100 * COMM_TIME / step)
    assert gains(explanation)["twice the network bandwidth"] == pytest.approx(50 * COMM_TIME / step)
    assert gains(explanation)["devices twice as fast"] == pytest.approx(COMPUTE / 2 / step)
    assert gains(explanation)["twice the batch"] == pytest.approx(50 * COMM_TIME / step)
    assert [item.gain for item in explanation.helps] == sorted((item.gain for item in explanation.helps), reverse=True)


def test_high_latency_is_latency_bound():
    explanation = explain_bottleneck(predict(make_spec(cluster=cluster(rate=1e13, latency=0.1))))
    assert explanation.bound == "latency"
    assert gains(explanation)["half the network latency"] == pytest.approx(0.3 / (COMPUTE + 0.6), rel=1e-2)


def test_single_node_suggests_intra_node_bandwidth():
    explanation = explain_bottleneck(
        predict(make_spec(cluster=cluster(per_node=4, inner=LinkSpec(bandwidth=RATE / 100, latency=0.0))))
    )
    assert explanation.bound == "bandwidth"
    assert "twice the bandwidth inside nodes" in gains(explanation)
    assert "twice the network bandwidth" not in gains(explanation)


@pytest.mark.parametrize(
    ("bound", "device"),
    [
        ("compute", {}),
        ("memory traffic", {"memory_bandwidth": 1e6}),
        ("launches", {"launch_overhead": 1.0}),
    ],
)
def test_compute_bottleneck_is_classified(bound, device):
    moving = tuple(replace(layer, forward_bytes=1e6) for layer in workload().layers)
    spec = make_spec("single", ranks=1, workload=replace(workload(), layers=moving), cluster=cluster(**device))
    explanation = explain_bottleneck(predict(spec))
    assert explanation.bound == bound
    assert explanation.share == pytest.approx(1.0)


def test_out_of_memory_is_reported_as_bottleneck():
    explanation = explain_bottleneck(predict(make_spec(cluster=cluster(memory=SIZE))))
    assert explanation.bound == "memory"
    needed = 3 * SIZE + 8 * 4 * 1000  # parameters, gradients, momentum; activations of 8 samples
    assert explanation.share >= needed / SIZE
    assert "twice the batch" not in gains(explanation)


def test_largest_fitting_batch_is_reported():
    """Each sample needs 1 GB in addition to the fixed memory."""
    spec = make_spec("single", ranks=1, batch=8, workload=workload(activation=2.5e8))
    fixed = predict(spec).memory[0].total - 8 * 10**9
    tight = replace(spec, cluster=cluster(memory=fixed + 5 * 10**9 + 1))
    (remedy,) = find_memory_remedies(tight)
    assert remedy.options == {"micro_batch": 4, "batch": 8}


def test_faster_strategy_is_suggested():
    slow = make_spec(cluster=cluster(rate=RATE / 10))
    other = predict(make_spec("local_sgd:period=8", cluster=slow.cluster))
    explanation = explain_bottleneck(predict(slow), [other])
    assert gains(explanation)["local_sgd:period=8"] == pytest.approx(1 - other.step_time / predict(slow).step_time)


def two_nodes(rate=RATE, latency=0.0, inner_rate=RATE, inner_latency=0.0):
    return cluster(rate, latency, per_node=2, inner=LinkSpec(bandwidth=inner_rate, latency=inner_latency))


@pytest.mark.parametrize(
    ("part", "bound"),
    [
        ("compute", "compute"),
        ("exposed_communication", "bandwidth"),
        ("wait", "wait"),
        ("bubble", "bubble"),
        ("codec", "codec"),
    ],
)
def test_largest_part_of_the_step_is_the_bottleneck(part, bound):
    parts = dict.fromkeys(["compute", "exposed_communication", "wait", "bubble", "codec"], 1.0)
    explanation = explain_bottleneck(predict(make_spec(fixed_cost(**{**parts, part: 6.0}))))
    assert (explanation.bound, explanation.share) == (bound, 0.6)
    assert "60%" in explanation.sentence


@pytest.mark.parametrize(("launch", "bound"), [(7.9, "compute"), (8.0, "launches")])
def test_host_limits_a_step_from_four_fifths_of_compute(launch, bound):
    assert explain_bottleneck(predict(make_spec(fixed_cost(compute=10.0, wait=5.0, launch=launch)))).bound == bound


@pytest.mark.parametrize("bound", ["compute", "memory traffic", "launches"])
def test_compute_is_limited_by_the_largest_of_three_close_terms(bound):
    seconds = {"compute": 1.0, "memory traffic": 1.0, "launches": 1.0, bound: 1.1}
    model = workload(layers=2, forward=seconds["compute"] * FLOPS / 3)
    model = with_last_layer(model, forward_flop=0.0, backward_flop=0.0, forward_bytes=seconds["memory traffic"] * 1e9)
    machine = cluster(
        memory_bandwidth=1e9, launch_overhead=seconds["launches"] / 9
    )  # three in each layer and the update
    prediction = predict(make_spec("single", ranks=1, batch=1, workload=model, cluster=machine))
    explanation = explain_bottleneck(prediction)
    assert prediction.step_time == pytest.approx(3.1)
    assert explanation.bound == bound
    assert gains(explanation)["devices twice as fast"] == pytest.approx((3.1 - seconds["launches"]) / 2 / 3.1)


@pytest.mark.parametrize(("latency", "transfer", "bound"), [(1.1, 1.0, "latency"), (1.0, 1.1, "bandwidth")])
@pytest.mark.parametrize("inside", [False, True])
def test_link_upgrades_halve_their_terms(inside, latency, transfer, bound):
    link = LinkSpec(bandwidth=1.5 * SIZE / transfer, latency=latency / 6)  # a ring of four sends six messages
    machines = cluster(link.bandwidth, link.latency)
    names = ["twice the network bandwidth", "half the network latency"]
    if inside:
        machines = cluster(latency=1.0, per_node=4, inner=link)
        names = ["twice the bandwidth inside nodes", "half the latency inside nodes"]
    explanation = explain_bottleneck(predict(make_spec(cluster=machines)))
    step = COMPUTE + 2.1
    assert explanation.bound == bound
    assert {item.change: item.step_time for item in explanation.helps} == pytest.approx(
        {
            names[0]: step - transfer / 2,
            names[1]: step - latency / 2,
            "devices twice as fast": step - COMPUTE / 2,
            "twice the batch": step + COMPUTE,
        }
    )


@pytest.mark.parametrize(
    ("links", "bound", "best"),
    [
        ({"rate": 1e7, "inner_latency": 0.01}, "bandwidth", "twice the network bandwidth"),
        ({"latency": 1.0, "inner_latency": 1e-6}, "latency", "half the network latency"),
        ({"inner_rate": 1e7, "latency": 0.01}, "bandwidth", "twice the bandwidth inside nodes"),
    ],
)
def test_slowest_of_both_kinds_of_link_decides(links, bound, best):
    explanation = explain_bottleneck(predict(make_spec(cluster=two_nodes(**links))))
    assert explanation.bound == bound
    assert f"best upgrade: {best}, {gains(explanation)[best]:.0%}" in explanation.sentence


def test_larger_batch_is_listed_but_is_no_upgrade():
    explanation = explain_bottleneck(predict(make_spec(fixed_cost(compute=1.0))))
    assert gains(explanation) == {"twice the batch": 0.5}
    assert "upgrade" not in explanation.sentence


def test_other_strategy_must_fit_and_save_half_a_percent():
    base = predict(make_spec(fixed_cost(compute=1.0)))
    others = [
        make_prediction(make_spec("ddp"), compute=0.996),
        make_prediction(make_spec("dear"), compute=0.994),
        make_prediction(make_spec("zero1"), compute=0.2),
        make_prediction(make_spec("fsdp"), compute=0.1, fits=False),
    ]
    explanation = explain_bottleneck(base, others)
    assert [(item.change, item.step_time) for item in explanation.helps] == [
        ("zero1", 0.2),
        ("twice the batch", 1.0),
        ("dear", 0.994),
    ]
    assert "zero1, 80%" in explanation.sentence


def test_simulated_step_gives_the_share_and_the_formulas_give_the_gains():
    simulated = make_prediction(estimator="simulated", compute=1.0, wait=3.0)
    other = make_prediction(make_spec(fixed_cost(compute=COMPUTE)), estimator="simulated", compute=9.0)
    explanation = explain_bottleneck(simulated, [other])
    assert (explanation.bound, explanation.share) == ("wait", 0.75)
    assert gains(explanation)["fixed_cost"] == pytest.approx(COMM_TIME / (COMPUTE + COMM_TIME))


def test_memory_share_includes_overhead_and_gets_no_upgrade():
    memory = make_memory({"parameters": 140 * GIBI}, overhead={"allocator": 10 * GIBI})
    explanation = explain_bottleneck(make_prediction(memory=[memory]))
    assert (explanation.bound, explanation.share) == ("memory", 1.5)
    assert explanation.helps
    assert "upgrade" not in explanation.sentence


def test_batch_that_the_strategy_rejects_is_not_suggested(monkeypatch):
    def predict_planned_batch(spec):
        if spec.batch != 32:
            raise StrategyError("planned for another batch")
        return predict(spec)

    monkeypatch.setattr(bottleneck, "predict", predict_planned_batch)
    found = gains(explain_bottleneck(predict(make_spec())))
    assert set(found) == {"twice the network bandwidth", "devices twice as fast"}


def test_layout_search_is_explained_under_the_layout_that_it_chose(monkeypatch):
    spec = make_spec("osdp", ranks=1)
    tried = set()

    def record(changed):
        tried.add(changed.strategy)
        return make_prediction(changed)

    monkeypatch.setattr(bottleneck, "predict", record)
    explain_bottleneck(make_prediction(spec))
    assert tried == {spec.resolve_strategy(spec.placement(), spec.compute_model)}


def test_latency_is_the_bottleneck_only_if_communication_is():
    spec = make_spec(cluster=cluster(rate=1e13, latency=0.1))
    assert explain_bottleneck(make_prediction(spec, wait=6.0)).bound == "wait"


def test_rank_without_a_device_limit_needs_all_of_its_memory():
    assert explain_bottleneck(make_prediction(memory=[make_memory(limit=None)], fits=False)).share == 1
