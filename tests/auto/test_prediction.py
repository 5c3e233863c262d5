"""`predict` with `auto` finds a layout that fits the given devices."""

import pytest

import geartrain as gt

pytestmark = pytest.mark.extended


def predict_auto(model, **job):
    """Return the prediction for `auto`, after checking that the strategy that it prints gives the same one."""
    (auto,) = gt.predict(model, strategies="auto", **job)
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
