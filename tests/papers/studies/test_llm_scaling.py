"""Tests of the trends that the scaling study predicts, and of the clusters that it uses."""

from dataclasses import replace
from itertools import pairwise

import pytest

import geartrain as gt
from geartrain.papers.studies import llm_scaling
from geartrain.papers.validation.predicted_metrics import bus_bandwidth
from geartrain.perf.cluster import Placement, load_cluster
from geartrain.perf.comm.transfer_times import native_collective_cost
from geartrain.run.predict.analytical import predict
from geartrain.run.predict.what_if import with_cluster_value


def weak_scaling_mfu(ranks, **layout):
    return llm_scaling.predict_step(ranks, **layout).mfu


@pytest.mark.extended
def test_weak_scaling_is_flat_until_all_gathers_are_exposed():
    rates = [weak_scaling_mfu(ranks) for ranks in (128, 512, 1024, 2048)]
    assert rates == sorted(rates, reverse=True)
    assert rates[1] > 0.95 * rates[0] and all(b < 0.95 * a for a, b in pairwise(rates[1:]))


@pytest.mark.extended
def test_tensor_parallelism_has_an_optimum_in_the_middle_at_scale():
    assert weak_scaling_mfu(8) > weak_scaling_mfu(8, tp=2) > weak_scaling_mfu(8, tp=4)
    at_scale = [weak_scaling_mfu(2048, tp=degree) for degree in (1, 2, 4, 8)]
    assert max(at_scale) in at_scale[1:3]
    assert weak_scaling_mfu(2048, tp=16) < at_scale[3]  # beyond the node


@pytest.mark.extended
def test_strong_scaling_is_concave():
    ranks = (16, 32, 64, 128, 256)
    rates = [llm_scaling.strong_scaling_mfu(ranks=n) for n in ranks]
    assert rates == sorted(rates, reverse=True)
    total = [rate * n for rate, n in zip(rates, ranks, strict=True)]
    slopes = [(b - a) / n for a, b, n in zip(total, total[1:], ranks, strict=False)]
    assert slopes == sorted(slopes, reverse=True) and slopes[-1] > 0


@pytest.mark.extended
def test_doubling_peak_flops_gives_sublinear_speedup():
    slow = llm_scaling.predict_step(128)
    fast = predict(replace(slow.spec, cluster=with_cluster_value(slow.spec.cluster, "device.flops", 2.0)))
    assert slow.step_time / 2 < fast.step_time < slow.step_time and fast.mfu < slow.mfu


@pytest.mark.extended
def test_hybrid_sharding_hides_communication_at_scale():
    assert weak_scaling_mfu(2048, dp_shard=8) > 0.95 * weak_scaling_mfu(8) > 1.25 * weak_scaling_mfu(2048)


def test_study_and_predict_give_the_same_step():
    run = gt.Run(
        workload="llama2-7b",
        cluster="dgx-h100",
        strategy="fsdp",
        workers=128,
        batch=256,
    )
    assert run.predict().step_time == llm_scaling.predict_step(128).step_time


@pytest.mark.parametrize(
    ("cluster", "collective", "ranks", "published"),
    [
        ("dgx-a100", "all_reduce", 8, 230e9),  # nccl-tests, issue 149
        ("dgx-a100", "all_reduce", 128, 192e9),  # nccl, issue 812
        ("dgx-h100", "all_gather", 8, 370e9),  # nccl-tests, issue 212
        ("p3dn", "all_reduce", 16, 125e9 / 8),  # nccl-tests, issue 22
    ],
)
def test_presets_reach_published_bandwidths(cluster, collective, ranks, published):
    reached = bus_bandwidth(collective=collective, cluster=cluster, ranks=ranks, size=8 << 30)
    assert reached == pytest.approx(published, rel=0.12)


def test_a_pair_of_devices_without_a_switch_has_one_link():
    place = Placement(load_cluster("p3"), 9)
    assert place.bandwidth(0, 1) == pytest.approx(0.8 * 25e9)
    assert place.bandwidth(0, 8) == 25e9 / 8


@pytest.mark.extended
def test_energy_per_token_rises_as_throughput_falls():
    change = llm_scaling.per_gpu_throughput_change(ranks=2048, base=128)
    assert llm_scaling.tokens_per_joule(ranks=2048, base=128) == pytest.approx(1 + change)


def test_ring_latency_is_near_that_of_nccls_tuning_model():
    """NCCL's src/graph/tuning.cc counts 3.4 us per NVLink hop and 9.6 us per network hop with the Simple protocol."""
    seconds, _ = native_collective_cost(Placement(load_cluster("dgx-h100"), 128), "all_gather", 1 << 16)
    assert seconds == pytest.approx(112 * 3.4e-6 + 15 * 9.6e-6, rel=0.4)


@pytest.mark.parametrize("ranks", [1, 128])
def test_step_is_compute_plus_exposed_communication(ranks):
    step = llm_scaling.predict_step(ranks)
    assert (step.exposed_communication > 0) == (ranks > 1)
    assert step.compute + step.exposed_communication == pytest.approx(step.step_time)
