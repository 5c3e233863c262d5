"""The range of a step time comes from the case, and holds published runs on other hardware."""

from dataclasses import replace

import pytest

import geartrain as gt
from geartrain.perf.cluster import typical_cluster
from geartrain.prediction.analytical import predict

MODEL = "llama3-8b:num_layers=4,seq_len=2048,vocab_size=8192"
TINY = "llama3-8b:num_layers=4,seq_len=128,vocab_size=512,hidden_size=256,num_heads=4,num_kv_heads=4"


def predict_step(**changes):
    options = {"workload": MODEL, "cluster": "dgx-h100", "workers": 1, "batch": 8, "framework": "transformers"}
    return predict(gt.Run(**{"strategy": "fsdp", **options, **changes}).to_spec())


def spread(step):
    low, high = step.step_time_range
    assert low < step.step_time < high
    return high / low


@pytest.mark.parametrize(
    ("cause", "changes"),
    [
        ("framework", {"framework": "megatron"}),
        ("borrowed_gpu", {"cluster": "pcie4"}),
        ("host", {"workload": TINY}),
        ("pcie", {"cluster": "l40s-pcie", "workers": 2}),
        ("offload", {"strategy": "fsdp:cpu_offload=true"}),
    ],
)
def test_each_cause_widens_the_range_and_is_named(cause, changes):
    plain = predict_step()
    uncertain = predict_step(**changes)
    assert plain.error_range.causes == ()
    assert cause in uncertain.error_range.causes
    assert spread(uncertain) > spread(plain)


def test_pcie_is_no_cause_on_one_gpu():
    assert predict_step(cluster="l40s-pcie").error_causes["pcie"] == 0


def test_host_bound_step_is_said_to_be_limited_by_launches():
    (step,) = gt.predict(workload=TINY, gpu="b200", workers=1, batch=2, framework="transformers")
    assert step.explanation.bound == "launches"


def test_triton_kernels_save_time_on_the_device_but_not_on_the_host():
    plain = predict_step()
    fused = predict_step(framework="transformers:fused=norm+activation+attention")
    assert fused.launch == pytest.approx(plain.launch)
    assert fused.step_time < 0.95 * plain.step_time


def test_large_l2_cache_speeds_up_only_tensors_that_fit():
    def gain(workload, batch):
        spec = predict_step(workload=workload, cluster="l40s-pcie", batch=batch, framework="eager:host_time=0").spec
        (node,) = spec.cluster.nodes
        node = node.model_copy(update={"device": node.device.model_copy(update={"l2_cache": None, "name": "plain"})})
        without = replace(spec, cluster=spec.cluster.model_copy(update={"nodes": (node,)}))
        return predict(without).step_time / predict(spec).step_time

    assert gain(TINY, 32) > 1.05
    assert gain(MODEL, 64) == pytest.approx(1, abs=0.01)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("model", "gpu", "measured"),
    [
        ("qwen3-1.7b:tuning=qlora", "b200", 0.98),
        ("qwen3-1.7b:tuning=qlora", "rtx-5090", 1.37),
    ],
)
def test_range_holds_published_fine_tuning_runs(model, gpu, measured):
    """Source: the benchmarks of invergent-ai/surogate. The B200 waits for the host, and the RTX 5090 does not."""
    run = gt.Run(
        workload=f"{model},seq_len=2048,dtype=bf16",
        cluster=typical_cluster(gpu, 1),
        workers=1,
        batch=8,
        strategy="parallel:num_microbatches=4,activation_checkpoint=full",
        framework="transformers:fused=loss+norm",
    )
    low, high = predict(run.to_spec()).step_time_range
    assert low < measured < high
