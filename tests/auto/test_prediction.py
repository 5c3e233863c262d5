"""`predict` with `auto` finds a layout that fits the given devices."""

import json

import pytest

import geartrain as gt
from geartrain.simulator.prediction.prediction import predictions_table

pytestmark = pytest.mark.extended


def predict_auto(model, **job):
    """Return the prediction for `auto`, after checking that the strategy that it prints gives the same one."""
    (auto,) = gt.predict(model, strategies="auto", **job)
    job = {**job, "batch": auto.spec.batch}
    (again,) = gt.predict(model, strategies=str(auto.choice.strategy), **job)
    assert (again.step_time, again.verdict) == (pytest.approx(auto.step_time), auto.verdict)
    return auto


def test_model_that_does_not_fit_its_only_gpu_is_offloaded():
    auto = predict_auto("llama3-8b", seq_len=2048, dtype="bf16", gpu="1x4090")
    assert auto.verdict == "fits"
    assert auto.choice.strategy.cpu_offload


def test_workers_share_a_single_sample_by_splitting_its_layers():
    auto = predict_auto("llama3-8b", gpu="4xh100", batch=1)
    layout = auto.choice.strategy
    if not isinstance(layout, gt.Parallel):
        layout = layout.parallel(4)
    assert auto.fits
    assert layout.tp > 1


def test_leanest_layout_is_shown_if_none_fits():
    auto = predict_auto("llama3-70b", gpu="1x3070", batch=1)
    assert not auto.fits
    assert auto.choice.strategy.cpu_offload


def test_choice_of_training_stays_if_nothing_is_clearly_faster():
    job = {"gpu": "2xh100", "batch": 64}
    trained = gt.Run(workload="resnet50", strategy="auto", **job).predict()
    assert predict_auto("resnet50", **job).choice.strategy == trained.choice.strategy


QLORA = {"qlora": True, "seq_len": 2048}


def test_layout_that_surely_fits_beats_a_faster_one_that_may_not():
    (auto,) = gt.predict("llama3-8b", **QLORA, gpu="1x4090", strategies="auto")
    (risky,) = gt.predict("llama3-8b", **QLORA, gpu="1x4090", strategies="single:num_microbatches=4", framework="eager")
    assert auto.surely_fits and risky.verdict == "tight" and risky.step_time < auto.step_time
    assert auto.choice.strategy == gt.Single(num_microbatches=4, activation_checkpoint="full")
    assert str(risky.spec.strategy) in auto.choice.lines["Riskier"]
    assert "full activation checkpointing" in auto.choice.lines["Layout"]
    assert "Baseline" not in auto.choice.lines


def test_trainer_is_chosen_if_only_its_fused_loss_surely_fits():
    (auto,) = gt.predict("llama3-8b", **QLORA, gpu="1xt4", strategies="auto")
    assert auto.surely_fits
    assert "loss" in auto.choice.spec.framework_profile.fused


def test_job_that_fits_in_no_layout_gets_a_remedy_that_fits():
    job = {"qlora": True, "gpu": "1x3060", "strategies": "auto"}
    (auto,) = gt.predict("llama3-8b", **job)
    assert auto.verdict != "fits" and auto.remedies
    for remedy in auto.remedies:
        (changed,) = gt.predict("llama3-8b", **{**job, **remedy.options})
        assert changed.verdict == "fits"


def test_sharding_is_not_chosen_for_its_precision_alone():
    job = {"gpu": "8xa100-40gb", "batch": 480, "seq_len": 1024}
    auto = predict_auto("gpt2", **job)
    whole, sharded = gt.predict("gpt2", **job, strategies="ddp:num_microbatches=4,zero2:num_microbatches=4")
    assert auto.choice.strategy == whole.spec.strategy
    assert sharded.step_time < 0.8 * whole.step_time and "Precision" in auto.choice.lines
    assert [run.as_json()["assumptions"]["casts_parameters"] for run in (whole, sharded)] == [False, True]


def test_offloading_gets_a_larger_batch_unless_one_is_given():
    job = {"gpu": "1xa100-80gb", "strategies": "auto"}
    (default,) = gt.predict("llama3-8b", **job)
    (given,) = gt.predict("llama3-8b", **job, batch=1)
    assert (default.spec.batch, given.spec.batch) == (16, 1)
    assert default.throughput == pytest.approx(16 / default.step_time)
    assert default.throughput > 2 * given.throughput


def test_table_and_plot_mark_inexact_choices_and_name_the_device():
    runs = gt.predict("resnet50", workers=4, bandwidth="10Gbit/s,800Gbit/s", strategies="auto")
    assert [run.is_exact for run in runs] == [False, True]
    slow, fast = predictions_table(runs, details=False).columns[-1].cells
    assert str(slow).endswith("%") and str(fast) == "exact"
    device = runs[0].spec.cluster.nodes[0].device.name
    chart = runs.plot().chart.to_dict(validate=False)
    assert device in str(runs) and device in chart["title"]
    assert json.dumps(chart).count('"role": "inexact') == 1
