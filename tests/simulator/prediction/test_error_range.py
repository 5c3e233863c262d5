"""The range of a step time comes from the case, and holds published runs on other hardware."""

import math
from dataclasses import replace

import pytest

import geartrain as gt
from geartrain.simulator.cluster import LinkSpec, typical_cluster
from geartrain.simulator.cluster.spec import Transport
from geartrain.simulator.compute.kernel_efficiency import load_kernel_efficiencies
from geartrain.simulator.prediction.analytical import predict
from geartrain.simulator.prediction.error_range import (
    CauseWidth,
    ErrorRange,
    error_range,
    load_error_widths,
    weigh_error_causes,
)
from tests.simulator.prediction.toy_setup import (
    cluster,
    gpu_cluster,
    kernel,
    make_spec,
    mixed_cluster,
    with_last_layer,
    workload,
)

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


NO_CAUSES = dict.fromkeys(load_error_widths(), 0.0)
MEASURED_GPU = load_kernel_efficiencies()["h100-sxm5"].device_name


def gpus(transport=None, per_node=2):
    protocol = Transport(name=transport, source="chosen") if transport else None
    inner = LinkSpec(bandwidth=1e9, latency=0.0, transport=protocol)
    return gpu_cluster(name=MEASURED_GPU, per_node=per_node, inner=inner)


def test_widths_add_in_squares_on_each_side():
    widths = dict.fromkeys(NO_CAUSES, CauseWidth(9.0, 9.0))
    widths |= {"typical": CauseWidth(faster=0.3, slower=0.5), "host": CauseWidth(faster=0.8, slower=2.4)}
    weights = {**NO_CAUSES, "typical": 1.0, "host": 0.5}
    errors = error_range(weights, widths, floor=0.1)
    assert (errors.low, errors.high) == pytest.approx((math.exp(-0.5), math.exp(1.3)))
    assert error_range(weights, widths, floor=0.9) == ErrorRange(0.9, errors.high, ("host",))


def test_causes_are_ordered_by_their_wider_side_and_small_ones_left_out():
    widths = dict.fromkeys(NO_CAUSES, CauseWidth(0.069, 0.069))
    widths |= {"host": CauseWidth(0.0, 0.07), "pcie": CauseWidth(0.3, 0.0), "experts": CauseWidth(0.2, 0.2)}
    assert error_range(dict.fromkeys(NO_CAUSES, 1.0), widths, floor=0.0).causes == ("pcie", "experts", "host")


def test_mean_and_interval_of_a_range():
    errors = ErrorRange(0.5, 3.0, ("pcie", "host"))
    assert errors.mean == pytest.approx(0.15 + 0.4 + 0.9)
    assert errors.around(4.0) == (2.0, 12.0)
    first, second = errors.describe_causes().split("; ")
    assert "PCIe" in first and "CPU" in second


@pytest.mark.parametrize(
    ("run", "step", "changed"),
    [
        ({}, {}, {}),
        ({"framework": "transformers:measured_runs=1"}, {}, {}),
        ({"framework": "transformers:measured_runs=0"}, {}, {"framework": 1.0}),
        ({"framework": "transformers:validated_on=cnns"}, {}, {"framework": 1.0}),
        ({"cluster": gpu_cluster()}, {}, {"borrowed_gpu": 1.0}),
        ({"cluster": mixed_cluster(gpus(), cluster())}, {}, {"borrowed_gpu": 1.0}),
        ({}, {"launch": 1.5}, {"host": 1.0}),
        ({}, {"offloads": True}, {"offload": 1.0}),
        (
            {"workload": with_last_layer(workload(), forward_kernels=(kernel("aten._grouped_mm"),))},
            {},
            {"experts": 1.0},
        ),
        ({"cluster": gpus("PCIe"), "ranks": 2}, {}, {"pcie": 0.375}),
        ({"cluster": gpus("PCIe")}, {"hidden": 0.9}, {"pcie": 1.0}),
        ({"cluster": gpus("PCIe"), "ranks": 1}, {}, {}),
        ({"cluster": gpus("PCIe", per_node=1)}, {}, {}),
        ({"cluster": mixed_cluster(gpus("PCIe"), gpus("PCIe", per_node=1))}, {}, {"pcie": 0.375}),
        ({"cluster": gpus("NVLink")}, {}, {}),
    ],
)
def test_each_cause_has_its_own_weight(run, step, changed):
    spec = make_spec(**{"cluster": gpus(), "framework": "transformers", **run})
    weights = weigh_error_causes(spec, **{"launch": 0.5, "exposed": 0.25, "hidden": 0.125, "offloads": False, **step})
    assert weights == {**NO_CAUSES, "typical": 1.0, "host": 0.5, "communication": 0.25, **changed}
