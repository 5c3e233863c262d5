"""MFU, energy and overheads against values worked out by hand."""

from dataclasses import replace

import pytest

from geartrain.simulator.cluster import LinkSpec
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.prediction import metrics
from geartrain.simulator.step_cost import Cost
from geartrain.simulator.workload.spec import TrainingRecipe
from tests.simulator.prediction.toy_setup import (
    cluster,
    fixed_cost,
    gpu_cluster,
    kernel,
    make_memory,
    make_spec,
    mixed_cluster,
    with_last_layer,
    workload,
)

INNER = LinkSpec(bandwidth=1e9, latency=0.0)
AT_PEAK = 0.096  # 32 samples of 12 GFLOP on four devices of 1 TFLOP/s


@pytest.mark.parametrize(("machines", "seconds"), [(cluster(), 0.0), (gpu_cluster(), 1.0)])
def test_overlapped_communication_slows_only_gpus(machines, seconds):
    spec = make_spec(cluster=machines, framework="eager:overlap_slowdown=0.25")
    assert metrics.overlap_overhead(spec, 4.0) == seconds


@pytest.mark.parametrize(("strategy", "passes"), [(fixed_cost(), 1), ("ddp:num_microbatches=3", 3)])
def test_host_launches_every_kernel_once_per_micro_batch(strategy, passes):
    spec = make_spec(strategy, cluster=gpu_cluster(), framework="eager:host_time=0.001:time_scale=2")
    kernels = 4 * 3 + 3  # three in each layer and in the update
    assert metrics.launch_seconds(spec, Cost()) == pytest.approx(passes * kernels * 0.001 * 2)
    assert metrics.launch_seconds(spec, Cost(launch=0.0)) == 0


@pytest.mark.parametrize(
    ("used", "slowdown"), [(500, 0), (880, 0), (890, 0.01), (930, 0.05), (940, 0.06), (1200, 0.06)]
)
def test_memory_pressure_rises_linearly_on_the_fullest_gpu(used, slowdown):
    fullest = make_memory({"parameters": used - 150}, limit=1000, overhead={"allocator": 50}, cached=100)
    memory = [make_memory(), fullest, make_memory()]
    overhead = metrics.memory_pressure_overhead(make_spec(cluster=gpu_cluster()), memory, 10.0)
    assert overhead == pytest.approx(10 * slowdown)


def test_no_memory_pressure_without_a_gpu_or_a_limit():
    assert metrics.memory_pressure_overhead(make_spec(), [make_memory(limit=1)], 10.0) == 0
    assert metrics.memory_pressure_overhead(make_spec(cluster=gpu_cluster()), [make_memory(limit=None)], 10.0) == 0


@pytest.mark.parametrize(("slower", "mfu"), [(4, 0.25), (1, 1), (1 - 1e-12, 1), (0.999, None), (0, None)])
def test_mfu_is_at_most_one_up_to_rounding(slower, mfu):
    spec = make_spec()
    assert metrics.mfu(spec, spec.placement(), slower * AT_PEAK) == pytest.approx(mfu)


@pytest.mark.parametrize(
    ("model", "strategy", "speedup"),
    [
        (workload(), "ddp", 1),
        (workload(recipe=TrainingRecipe(precision="tf32")), "ddp", 2),
        (workload(recipe=TrainingRecipe(precision="tf32")), "fsdp:param_dtype=bf16", 4),
        (with_last_layer(workload(dtype="bf16"), matmul_format="fp8"), "ddp", 8),
    ],
)
def test_peak_is_that_of_the_fastest_format_in_use(model, strategy, speedup):
    machines = cluster(flops={"fp32": 1e12, "tf32": 2e12, "bf16": 4e12, "fp8": 8e12})
    spec = make_spec(strategy, workload=model, cluster=machines)
    assert metrics.step_time_at_peak(spec, spec.placement()) == pytest.approx(AT_PEAK / speedup)


def test_peak_adds_up_the_devices_of_the_workers():
    machines = mixed_cluster(cluster(per_node=2, inner=INNER), cluster(per_node=4, inner=INNER, flops={"fp32": 2e12}))
    spec = make_spec(ranks=5, batch=32, cluster=machines)
    assert metrics.step_time_at_peak(spec, spec.placement()) == pytest.approx(32 * 12e9 / (2e12 + 3 * 2e12))


def test_half_of_causal_attention_is_left_out_unless_asked_for():
    forward = kernel("attention", 1e9, causal=True, count=2)
    backward = kernel("attention_backward", 4e9, causal=True)
    model = with_last_layer(
        workload(),
        forward_kernels=(forward, kernel("attention", 5e8)),
        backward_kernels=(forward, backward, kernel("mm_backward", 5e8)),  # the first is a recomputation
    )
    spec = make_spec(workload=replace(model, name="causal"))
    assert metrics.step_time_at_peak(spec, spec.placement()) == pytest.approx(AT_PEAK * (12 - 3) / 12)
    assert metrics.mfu(spec, spec.placement(), AT_PEAK) == pytest.approx(0.75)
    assert metrics.mfu(spec, spec.placement(), AT_PEAK, count_masked=True) == pytest.approx(1)


@pytest.mark.parametrize(("step_time", "computing", "joules"), [(4.0, 1.0, 600), (4.0, 9.0, 1200), (0.0, 0.0, 0)])
def test_device_is_busy_for_at_most_the_whole_step(step_time, computing, joules):
    placement = Placement(cluster(power=300.0, idle_power=100.0), 1)
    assert metrics.energy_per_step(placement, step_time, computing) == pytest.approx(joules)


def test_unused_devices_draw_nothing_without_an_idle_power():
    placement = Placement(cluster(per_node=8, inner=INNER, power=300.0), 2)
    assert metrics.energy_per_step(placement, 4.0, 1.0) == pytest.approx(4 * 600)


def test_node_of_a_server_is_idle_and_a_switch_is_free():
    machines = cluster(power=300.0, idle_power=100.0)
    served = make_spec("parameter_server:servers=1", ranks=2, cluster=machines).placement()
    assert metrics.energy_per_step(served, 2.0, 2.0) == pytest.approx(2 * (2 * 300 + 100))


def test_energy_and_price_need_figures_for_every_used_node():
    known = cluster(power=300.0)
    partly = mixed_cluster(known, cluster())
    assert metrics.energy_per_step(Placement(partly, 2), 4.0, 1.0) is None


@pytest.mark.parametrize("model", [workload(dtype="nvfp4"), with_last_layer(workload(), matmul_format="nvfp4")])
def test_caveats_are_about_the_formats_in_use(model):
    usual = metrics.compute_estimate_caveats(make_spec(cluster=gpu_cluster()))
    (added,) = set(metrics.compute_estimate_caveats(make_spec(workload=model, cluster=gpu_cluster()))) - set(usual)
    assert "nvfp4" in added
