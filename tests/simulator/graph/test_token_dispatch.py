"""Tests of deduplicated and overlapped all-to-alls in mixtures of experts."""

import numpy as np
import pytest

import geartrain as gt

MOE = "qwen3-30b-a3b:seq_len=4096,num_layers=4"  # 128 experts, of which each token uses 8


def predict(strategy, options="", ranks=8, simulate=False):
    framework = f"megatron-bridge:collective_efficiency=1{options}"
    run = gt.Run(workload=MOE, cluster="dgx-h100", workers=ranks, batch=ranks, strategy=strategy, framework=framework)
    return run.predict(simulate=simulate)


@pytest.mark.parametrize(("ranks", "destinations"), [(4, 4), (16, 2)])
def test_saved_traffic_matches_sampled_routing(ranks, destinations):
    experts = np.random.default_rng(0).random((2000, 128)).argsort()[:, :8]
    duplicates = 8 - np.mean([len(set(chosen % destinations)) for chosen in experts])
    bytes_per_copy = 4 * 4 * 4096 * 2048 * 2 * (1 - 1 / ranks)  # four all-to-alls in each of four layers
    plain = predict(f"parallel:dp_shard={ranks},ep={ranks}", ":deduplicates_tokens=false", ranks)
    deduplicated = predict(f"parallel:dp_shard={ranks},ep={ranks}", ranks=ranks)
    assert plain.bytes_per_rank - deduplicated.bytes_per_rank == pytest.approx(duplicates * bytes_per_copy, rel=0.02)


def test_only_interleaved_pipelines_overlap_all_to_alls():
    pipeline = "parallel:pp=2,dp_shard=4,ep=4,param_shard=off,grad_shard=off,num_microbatches=2"
    assert predict(pipeline).step_time == predict(pipeline, ":ep_overlap=false").step_time
    interleaved = f"{pipeline},schedule=interleaved,virtual_stages=2"
    overlapped, blocking = predict(interleaved), predict(interleaved, ":ep_overlap=false")
    assert overlapped.step_time < blocking.step_time
    assert overlapped.bytes_per_rank == blocking.bytes_per_rank
    simulated = predict(interleaved, simulate=True)
    assert simulated.bytes_per_rank == pytest.approx(overlapped.bytes_per_rank, rel=0.01)
    assert simulated.step_time == pytest.approx(overlapped.step_time, rel=0.1)
