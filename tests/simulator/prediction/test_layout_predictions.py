"""Tests of parallel layouts through `predict`."""

import pytest

import geartrain as gt
from geartrain.common.errors import StrategyError
from geartrain.papers.shared.lab import FullSizeJob
from geartrain.simulator.models.workloads import get_workload
from geartrain.simulator.prediction import analytical

LLAMA = "llama-7b:seq_len=128,num_layers=2,dtype=bf16_mixed,attention=fused"
ONE_STAGE = "pipeline:pp=1,num_microbatches=1"


def predict(strategy, simulate=False, **options):
    run = gt.Run(**{"workload": LLAMA, "cluster": "dgx-h100", "workers": 8, "batch": 8, **options}, strategy=strategy)
    return run.predict(simulate=simulate)


@pytest.mark.parametrize(
    "names",
    [
        ("parallel", ONE_STAGE, "parallel:reduce_dtype=fp32"),
        ("tensor_parallel:tp=2", f"{ONE_STAGE},tp=2", "parallel:tp=2"),
        ("fsdp", f"{ONE_STAGE},fsdp=true", "zero3", "hsdp"),
        ("fsdp:tp=4,sequence_parallel=true", "parallel:dp_shard=2,tp=4,sequence_parallel=true"),
        ("zero1", "megatron:framework=eager"),
    ],
)
def test_equal_layouts_get_equal_answers(names):
    answers = {(step.step_time, step.bytes_per_rank, step.memory[0].total) for step in map(predict, names)}
    assert len(answers) == 1


LLAMA_70B = "llama3-70b:seq_len=4096,num_layers=12,dtype=bf16_mixed,attention=fused"
DEEPSEEK = "deepseek-v3:seq_len=4096,num_layers=4,first_k_dense_replace=1"


# Measured on 8 B200 by SimuMax, release 1.2 (docs/b200). The profile's collective_efficiency is fitted to the Llama
# steps. The B200's matmul rate and the tensors that count toward memory were chosen after seeing all rows.
@pytest.mark.extended
@pytest.mark.parametrize(
    ("workload", "layout", "batch", "milliseconds", "gibibytes"),
    [
        (LLAMA_70B, "pp=2", 16, 843.0, 66.55),
        (LLAMA_70B, "tp=2", 16, 725.5, 60.68),
        (LLAMA_70B, "tp=4", 8, 409.8, 39.07),
        (LLAMA_70B, "tp=8", 4, 280.9, 28.29),
        (LLAMA_70B, "pp=2", 128, 5436.5, None),
        (LLAMA_70B, "tp=2", 128, 5376.5, None),
        (LLAMA_70B, "tp=4", 64, 2964.6, None),
        (LLAMA_70B, "tp=8", 32, 2073.7, None),
        (DEEPSEEK, "ep=8", 32, 603.2, 104.30),
        (DEEPSEEK, "ep=4,pp=2", 16, 452.2, 114.00),
    ],
)
def test_megatron_profile_matches_measured_b200_steps(workload, layout, batch, milliseconds, gibibytes):
    job = FullSizeJob(workload=workload, cluster="dgx-b200", workers=8, batch=batch)
    step = analytical.predict(job.spec(f"megatron:{layout}"))
    assert 1e3 * step.step_time == pytest.approx(milliseconds, rel=0.1 if workload == DEEPSEEK else 0.06)
    if gibibytes:
        assert step.peak_memory.total / 2**30 == pytest.approx(gibibytes, rel=0.02)


def test_param_dtype_is_predicted_as_mixed_precision():
    cast = predict("fsdp:param_dtype=bf16", workload=LLAMA.replace("bf16_mixed", "fp32"), batch=512)
    mixed = predict("fsdp", batch=512)
    assert cast.bytes_per_rank == mixed.bytes_per_rank
    assert cast.mfu == pytest.approx(mixed.mfu, rel=0.2)  # norms that compute in fp32 are halved too


def test_tp_that_does_not_divide_the_heads_suggests_valid_layouts():
    with pytest.raises(StrategyError, match=r"tp=3 does not divide the 32 key/value heads.*\n.*dp_shard=3,tp=2"):
        predict("megatron:tp=3", workers=6)


@pytest.mark.extended
def test_diloco_over_fsdp_shards_its_state_and_shares_the_link_between_nodes():
    options = {"cluster": "v100x8-25g", "workload": "llama-7b:seq_len=128,num_layers=2"}
    replica, size = predict("fsdp", **options), get_workload(options["workload"]).gradient_bytes
    step, simulated = (
        predict("parallel:dp_shard=8,replicate=diloco:period=2", flag, workers=16, batch=16, **options)
        for flag in (False, True)
    )
    assert 0 < step.memory[0].total - replica.memory[0].total < 0.5 * size / 8
    assert sum(step.memory[0].host.values()) == pytest.approx(3 * size / 8)
    assert step.bytes_per_rank == pytest.approx(replica.bytes_per_rank + size / 8 / 2)
    assert step.step_time > replica.step_time + size / (25e9 / 8) / 2
    assert step.step_time == pytest.approx(simulated.step_time, rel=0.02)


def test_one_worker_simulates_its_own_zero_stage():
    options = {"workload": "gpt2", "workers": 1, "framework": "deepspeed"}
    predicted = predict("zero2:cpu_offload=true", **options)
    simulated = predict("zero2:cpu_offload=true", simulate=True, **options)
    assert simulated.step_time == pytest.approx(predicted.step_time, rel=1e-4)


def test_warm_up_between_replicas_is_not_timed():
    options = {"workload": "alexnet", "cluster": "ethernet-1g", "workers": 2, "simulate": True}
    steady = predict("parallel:replicate=local_sgd:period=2", **options)
    warmed_up = predict("parallel:replicate=local_sgd:period=2:warmup=4", **options)
    assert warmed_up.step_time == pytest.approx(steady.step_time, rel=1e-4)
