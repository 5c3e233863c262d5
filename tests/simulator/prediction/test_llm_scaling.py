"""Trends of sharded training on up to 2,048 GPUs, and the collectives of the clusters that it runs on."""

from dataclasses import replace
from functools import cache
from itertools import pairwise, product

import pytest

import geartrain as gt
from geartrain.papers.shared.lab import FullSizeJob
from geartrain.simulator.cluster import Placement, load_cluster
from geartrain.simulator.cluster.what_if import with_cluster_value
from geartrain.simulator.network.transfer_times import native_collective_cost
from geartrain.simulator.prediction.analytical import predict


@cache
def predict_step(gpus, batch=None, tp=1, pp=1, dp_shard=0):
    job = FullSizeJob(workload="llama2-7b", cluster="dgx-h100", workers=gpus, batch=batch or 2 * gpus)
    return predict(
        job.spec(gt.Parallel(dp_shard=dp_shard, tp=tp, pp=pp, sequence_parallel=tp > 1, vocab_parallel=tp > 1))
    )


def weak_scaling_mfu(gpus, **layout):
    return predict_step(gpus, **layout).mfu


def strong_scaling_mfu(gpus, batch=32):
    degrees = [(tp, pp) for tp, pp in product((1, 2, 4, 8), repeat=2) if 1 <= gpus // (tp * pp) <= batch]
    return max(predict_step(gpus, batch, tp, pp).mfu for tp, pp in degrees)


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
    rates = [strong_scaling_mfu(n) for n in ranks]
    assert rates == sorted(rates, reverse=True)
    total = [rate * n for rate, n in zip(rates, ranks, strict=True)]
    slopes = [(b - a) / n for a, b, n in zip(total, total[1:], ranks, strict=False)]
    assert slopes == sorted(slopes, reverse=True) and slopes[-1] > 0


@pytest.mark.extended
def test_doubling_peak_flops_gives_sublinear_speedup():
    slow = predict_step(128)
    fast = predict(replace(slow.spec, cluster=with_cluster_value(slow.spec.cluster, "device.flops", 2.0)))
    assert slow.step_time / 2 < fast.step_time < slow.step_time and fast.mfu < slow.mfu


@pytest.mark.extended
def test_hybrid_sharding_hides_communication_at_scale():
    assert weak_scaling_mfu(2048, dp_shard=8) > 0.95 * weak_scaling_mfu(8) > 1.25 * weak_scaling_mfu(2048)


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
    size = 8 << 30
    seconds, _ = native_collective_cost(Placement(load_cluster(cluster), ranks), collective, size)
    phases = 2 if collective == "all_reduce" else 1
    reached = phases * (ranks - 1) / ranks * size / seconds
    assert reached == pytest.approx(published, rel=0.12)


def test_a_pair_of_devices_without_a_switch_has_one_link():
    place = Placement(load_cluster("p3"), 9)
    assert place.bandwidth(0, 1) == pytest.approx(0.8 * 25e9)
    assert place.bandwidth(0, 8) == 25e9 / 8


@pytest.mark.extended
def test_energy_per_token_rises_as_throughput_falls():
    small = predict_step(128)
    large = predict_step(2048)
    assert large.energy / 2048 / (small.energy / 128) == pytest.approx(large.step_time / small.step_time)


def test_ring_latency_is_near_that_of_nccls_tuning_model():
    """NCCL's src/graph/tuning.cc counts 3.4 us per NVLink hop and 9.6 us per network hop with the Simple protocol."""
    seconds, _ = native_collective_cost(Placement(load_cluster("dgx-h100"), 128), "all_gather", 1 << 16)
    assert seconds == pytest.approx(112 * 3.4e-6 + 15 * 9.6e-6, rel=0.4)


@pytest.mark.parametrize("ranks", [1, 128])
def test_step_is_compute_plus_exposed_communication(ranks):
    step = predict_step(ranks)
    assert (step.exposed_communication > 0) == (ranks > 1)
    assert step.compute + step.exposed_communication == pytest.approx(step.step_time)
