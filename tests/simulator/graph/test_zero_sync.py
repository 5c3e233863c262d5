"""Tests of the cost model of DeepSpeed's ZeRO."""

import pytest

import geartrain as gt

MODEL = "llama2-7b:num_layers=6,seq_len=256"
WEIGHT_BYTES = 2 * 1_476_448_256


def predict(strategy, workload=MODEL, framework="deepspeed"):
    run = gt.Run(workload=workload, cluster="dgx-a100", strategy=strategy, workers=4, batch=8, framework=framework)
    return run.predict()


@pytest.mark.parametrize(("strategy", "gib"), [("zero1", 12.02), ("zero2", 10.58), ("fsdp", 9.41)])
def test_peak_memory_is_close_to_that_of_deepspeed(strategy, gib):
    # The peaks of DeepSpeed 0.20.3 with overlap_comm, which trained this model under `simulate --shapes-only`.
    assert predict(f"{strategy}:num_microbatches=2").memory[0].total / 2**30 == pytest.approx(gib, rel=0.09)


@pytest.mark.extended
def test_fp32_gradient_partition_decides_a_published_failure():
    # That run failed to allocate 12.94 GiB, a quarter of its gradients in fp32.
    prediction = predict("zero2", "llama2-13b:seq_len=768,vocab_size=125696,activation_checkpoint=full")
    assert not prediction.fits
    assert prediction.memory[0].kinds["temporaries"] > 12.94 * 2**30


@pytest.mark.parametrize(("strategy", "all_reduces"), [("zero1", 1), ("zero2", 2)])
def test_stage_two_all_reduces_every_microbatch(strategy, all_reduces):
    sent = predict(f"{strategy}:num_microbatches=2").bytes_per_rank
    assert sent == pytest.approx((2 * all_reduces + 1) * WEIGHT_BYTES * 3 / 4, rel=0.001)


@pytest.mark.parametrize(
    ("strategy", "options", "fraction"),
    [("zero2", "", 1), ("fsdp", ":offloads_parameters=false", 1 / 4), ("fsdp", "", 0)],
)
def test_only_stage_three_offloads_parameters(strategy, options, fraction):
    memory = predict(f"{strategy}:cpu_offload=true", framework=f"deepspeed{options}").memory[0]
    assert memory.kinds["parameters"] == fraction * WEIGHT_BYTES
    assert memory.kinds["optimizer"] == 0 and memory.host["optimizer"] == 6 * WEIGHT_BYTES / 4
