"""Tests that framework profiles load, and that their options change predictions as they change real runs."""

import tomllib

import pytest

import geartrain as gt
from geartrain.common.errors import ConfigurationError, StrategyError
from geartrain.simulator.graph import cost
from geartrain.simulator.graph.framework_profiles import FRAMEWORKS_DIR, list_frameworks, load_framework
from geartrain.simulator.prediction.estimate import predict_one

SETUP = {"workload": "llama3-8b:num_layers=8,seq_len=4096", "cluster": "dgx-h100", "workers": 8, "batch": 16}


def predict(strategy, framework, simulated=False, **changes):
    return predict_one(gt.Run(strategy=strategy, framework=framework, **SETUP | changes).to_spec(), simulated=simulated)


@pytest.mark.parametrize("name", list_frameworks())
def test_profile_has_at_most_five_constants_and_a_plausible_mfu(name):
    assert len(tomllib.loads((FRAMEWORKS_DIR / f"{name}.toml").read_text()).get("timing", {})) <= 5
    assert 0.2 < predict("ddp", name).mfu < 0.65


@pytest.mark.parametrize(
    "text", ["nope", "nemo:fast=true", "nemo:compile=3", "nemo:host_time=-1", "nemo:fused=all", "no.toml"]
)
def test_invalid_framework_is_rejected(text):
    with pytest.raises(ConfigurationError):
        load_framework(text)


def test_file_inherits_timing_but_not_the_validation(tmp_path):
    (tmp_path / "ours.toml").write_text('extends = "composer"\n[timing]\nhost_time = 1e-3')
    ours, base = load_framework(str(tmp_path / "ours.toml")), load_framework("composer")
    assert (ours.timing.host_time, ours.timing.memory_efficiency) == (1e-3, base.timing.memory_efficiency)
    assert ours.measured_runs == 0 < base.measured_runs


@pytest.mark.parametrize(
    ("strategy", "framework", "option"),
    [
        ("fsdp", "torchtitan", "compile=true"),
        ("fsdp", "torchtitan", "attention_kernel=fastest"),
        ("fsdp", "torchtitan", "overlap_slowdown=0"),
        ("megatron:tp=8", "megatron", "tp_overlap=true"),
        ("megatron", "megatron", "dp_overlap=true"),
    ],
)
def test_optimization_saves_time_but_no_traffic(strategy, framework, option):
    plain, optimized = predict(strategy, framework), predict(strategy, f"{framework}:{option}")
    assert 0.6 < optimized.step_time / plain.step_time < 0.995
    assert optimized.bytes_per_rank == pytest.approx(plain.bytes_per_rank)


def test_context_parallelism_halves_compute_also_with_sequence_parallelism():
    strategy = "parallel:tp=2,sequence_parallel=true,vocab_parallel=true,dp_shard=0,activation_checkpoint=full"
    data, context = (predict(f"{strategy},cp={cp}", "torchtitan") for cp in (1, 2))
    assert context.compute == pytest.approx(data.compute, rel=0.03)
    assert context.memory[0].total == pytest.approx(data.memory[0].total, rel=0.02)


def test_host_bound_step_does_not_depend_on_the_batch_size():
    small, large = (predict("fsdp", "torchtitan:host_time=0.01", batch=batch).step_time for batch in (8, 16))
    assert large == pytest.approx(small, rel=0.01)


@pytest.mark.extended
def test_simulator_agrees_on_overlapped_collectives():
    run = "megatron:tp=2,pp=2", "nemo:collective_efficiency=0.5"
    assert predict(*run, simulated=True, batch=8).step_time == pytest.approx(predict(*run, batch=8).step_time, rel=0.03)


def test_strategy_that_a_framework_lacks_is_rejected():
    with pytest.raises(StrategyError, match="only for geartrain's own worker"):
        predict("diloco", "nemo")


@pytest.mark.parametrize("framework", ["eager", "nemo", "nanotron"])
@pytest.mark.parametrize(
    "options", ["pp=1", "pp=4", "pp=4,schedule=zero_bubble", "pp=2,schedule=interleaved,virtual_stages=2"]
)
def test_extrapolation_over_microbatches_matches_the_full_schedule(framework, options, monkeypatch):
    count = 72 if "zero_bubble" in options else 70
    strategy = f"parallel:dp_shard=2,num_microbatches={count},{options}"
    extrapolated = predict(strategy, framework, batch=8 * count)
    monkeypatch.setattr(cost, "_extrapolate_steady_state", lambda *_: None)
    full = predict(strategy, framework, batch=8 * count)
    assert extrapolated.step_time == pytest.approx(full.step_time, rel=0.005)
    assert extrapolated.bytes_per_rank == pytest.approx(full.bytes_per_rank)
    assert extrapolated.memory[0].total == full.memory[0].total


@pytest.mark.parametrize("schedule", ["1f1b", "zero_bubble"])
def test_extrapolation_over_pipeline_rounds_matches_the_full_schedule(schedule, monkeypatch):
    strategy = f"parallel:pp=2,dp_shard=2,num_microbatches=20,pipeline_rounds=5,schedule={schedule}"
    extrapolated = predict(strategy, None, batch=160)
    monkeypatch.setattr(
        cost, "_extrapolate_over_pipeline_rounds", lambda schedule_step, _, batches: schedule_step(batches, 20)
    )
    full = predict(strategy, None, batch=160)
    assert extrapolated.step_time == pytest.approx(full.step_time, rel=0.005)
    assert extrapolated.bytes_per_rank == pytest.approx(full.bytes_per_rank)
    assert extrapolated.memory[0].total == full.memory[0].total


@pytest.mark.extended
def test_fused_kernels_use_tensor_cores_on_a_gpu_without_bf16():
    eager, fused = (predict("ddp", name, cluster="p3", workers=1, batch=1) for name in (None, "megatron"))
    assert fused.step_time < eager.step_time


def test_measured_step_time_rescales_all_runs_and_can_be_reused():
    first, second = gt.predict(**SETUP, strategies="fsdp,ddp", measured_step_time="900 ms")
    assert first.step_time == pytest.approx(0.9, rel=1e-4)
    assert second.step_time / first.step_time == pytest.approx(
        predict("ddp", None).step_time / predict("fsdp", None).step_time
    )
    assert predict("ddp", first.spec.framework).step_time == second.step_time
    with pytest.raises(ConfigurationError, match="check its unit"):
        gt.predict(**SETUP, measured_step_time=900)
