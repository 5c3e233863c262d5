"""A prediction states what it assumes and how far off it may be, and how to fit in memory."""

from dataclasses import replace

import pytest

import geartrain as gt
from geartrain.models.workloads import get_workload

LLAMA = "llama3-8b:num_layers=8,seq_len=4096"


def predict(**options):
    return gt.predict(**{"workload": LLAMA, "gpu": "h100", "workers": 2, "batch": 2, **options})


@pytest.mark.parametrize("workers", [2, [1, 2]])
def test_all_formats_state_assumptions_and_caveats(workers):
    workload = replace(get_workload(LLAMA), unmodeled_ops=("custom.scan",))
    result = predict(workload=workload, gpu="rtx-3090", workers=workers, framework="torchtitan")
    for text in (" ".join(result.details().split()), result.to_html()):
        assert "torchtitan, bf16 mixed precision, fused attention, sequence length 4096, AdamW" in text
        assert all(part in text for part in ("times the prediction", "borrows", "no cost formula for custom.scan"))
    answer = result.as_json()["predictions"][0]
    assert (answer["assumptions"]["precision"], answer["verdict"]) == ("bf16_mixed", "does not fit")
    assert answer["step_time_range"][1] == answer["step_time"] * answer["accuracy"]["high"]


def test_unvalidated_compute_model_claims_no_error_range():
    step = predict(compute="constant:1 us", workers=1)[0]
    assert step.step_time_range is None and "not validated" in step.details()
    assert step.mfu is None  # these kernels would exceed the device's peak


def test_sharded_optimizer_does_not_give_superlinear_efficiency():
    assert predict(strategies="zero1", workers=8, batch=8, framework="nemo")[0].efficiency < 1


def test_mfu_counts_half_of_causal_attention():
    step, seq_len = predict(workers=1, batch=1)[0], 4096
    weights = step.spec.workload.num_parameters - 128_256 * 4096  # the embedding is a lookup
    flop = seq_len * (6 * weights + 6 * 8 * 4096 * seq_len)  # Megatron-LM's formula
    assert step.mfu == pytest.approx(flop / step.step_time / 989e12, rel=0.02)


def test_default_batch_suits_long_sequences():
    assert predict(batch=None, strategies="fsdp")[0].fits
    assert predict(batch=None, strategies="fsdp:num_microbatches=4")[0].spec.batch == 8


def test_one_full_gpu_has_full_efficiency_and_draws_its_own_power():
    step = predict(gpu="rtx-4090", workers=1)[0]
    assert (step.efficiency, step.energy / step.step_time) == pytest.approx((1, 450))


def test_moe_prediction_warns_of_its_larger_error():
    result = predict(workload="mixtral-8x7b:num_layers=1,seq_len=128,tuning=qlora", workers=1)
    answer = result.as_json()["predictions"][0]
    assert "experts" in answer["accuracy"]["causes"] and "quantize_experts" in answer["caveats"][-1]


@pytest.mark.extended
@pytest.mark.parametrize(("cluster", "dtype"), [("dgx-a100", "tf32"), ("dgx-v100", "fp32")])
def test_convolutions_of_a_task_use_tf32_where_the_gpu_has_it(cluster, dtype):
    workload = gt.Run(task="digits", cluster=cluster, workers=2).to_spec().workload
    kernels = [kernel for layer in workload.layers for kernel in layer.forward_kernels]
    assert {kernel.dtype for kernel in kernels if "convolution" in kernel.op} == {dtype}


def test_convolutions_default_to_tf32_where_the_gpu_has_it():
    def step_time(options, cluster, strategy="fsdp"):
        run = gt.Run(workload=f"resnet18{options}", cluster=cluster, workers=2, batch=256, strategy=strategy)
        return run.predict().step_time

    assert step_time("", "dgx-a100") == pytest.approx(step_time(":dtype=tf32", "dgx-a100"), rel=0.01)
    assert step_time("", "dgx-a100") < 0.7 * step_time(":dtype=fp32", "dgx-a100")
    assert step_time("", "dgx-v100") == step_time(":dtype=fp32", "dgx-v100")
    mixed = "fsdp:param_dtype=bf16"
    assert step_time("", "dgx-a100", mixed) == step_time(":dtype=fp32", "dgx-a100", mixed)
