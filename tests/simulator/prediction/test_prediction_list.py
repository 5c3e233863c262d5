"""Predicting several runs: failures, notes, and what each run is compared with."""

import json
from unittest.mock import Mock, call

import pytest

from geartrain.simulator.prediction import estimate, prediction_list
from geartrain.simulator.prediction.estimate import predict_one
from geartrain.simulator.prediction.prediction_list import predict_all, with_explanation
from tests.simulator.prediction.toy_setup import (
    cluster,
    fixed_cost,
    make_prediction,
    make_spec,
    workload,
)


@pytest.fixture
def compared_with(monkeypatch):
    """Return a function that gives the runs with which a prediction's explanation compares it."""
    monkeypatch.setattr(prediction_list, "explain_bottleneck", lambda prediction, others: others)
    return lambda prediction, others=(): [other.spec for other in with_explanation(prediction, others).explanation]


def test_failure_is_recorded_and_the_other_runs_are_explained():
    specs = [make_spec(fixed_cost(compute=4.0)), make_spec("single"), make_spec(fixed_cost(compute=1.0))]
    progress = Mock()
    result = predict_all(specs, progress=progress)
    assert progress.mock_calls == [event(str(spec)) for spec in specs for event in (call.start, call.done)]
    assert (len(result), [run.step_time for run in result], result[1].step_time) == (2, [4.0, 1.0], 1.0)
    assert [row["step_time"] for row in result.records()] == [4.0, 1.0]
    data = json.loads(result.files()["predictions.json"])
    assert data["format"] == 1
    assert data["predictions"][0]["explanation"]["helps"][0]["gain"] == 0.75
    assert data["failed"] == [{"strategy": "single", "cluster": "c", "ranks": 4, "error": result.failed[0].error}]
    assert list(result.display_items())[-1].text == f"{specs[1]}: {result.failed[0].error}"
    assert "Accuracy" in result.to_html()
    assert "Accuracy" not in [getattr(item, "label", "") for item in result.display_items()]


def test_runs_are_simulated_only_on_request(monkeypatch):
    monkeypatch.setattr(estimate, "simulate", lambda spec: make_prediction(spec, estimator="simulated"))
    spec = make_spec("single", ranks=1)
    assert predict_one(spec).estimator == predict_all([spec])[0].estimator == "analytical model"
    assert predict_all([spec], simulated=True)[0].estimator == "simulated"


def test_peers_have_the_same_cluster_and_workers(compared_with):
    own = make_prediction(make_spec("ddp"))
    elsewhere = cluster().model_copy(update={"name": "other"})
    specs = [make_spec("fsdp", ranks=2), make_spec("fsdp"), make_spec("fsdp", ranks=8), make_spec(cluster=elsewhere)]
    assert compared_with(own, [own, *map(make_prediction, specs)]) == [specs[1]]


@pytest.mark.parametrize(
    ("strategy", "ranks", "alternatives"),
    [
        ("fsdp", 2, [("ddp", "eager"), ("dear", "eager")]),
        ("ddp", 2, [("dear", "eager")]),
        ("megatron", 2, [("ddp", "megatron")]),  # Megatron cannot run dear
        ("single", 1, []),
    ],
)
def test_run_without_peers_is_compared_with_the_usual_strategies(compared_with, strategy, ranks, alternatives):
    specs = compared_with(make_prediction(make_spec(strategy, ranks)))
    assert [(spec.strategy.name, str(spec.assumed_framework)) for spec in specs] == alternatives


def test_invalid_alternative_does_not_hide_the_next(compared_with, monkeypatch):
    monkeypatch.setattr(prediction_list, "DEFAULT_ALTERNATIVE_STRATEGIES", "single,dear")
    assert [spec.strategy.name for spec in compared_with(make_prediction())] == ["dear"]


@pytest.mark.parametrize(("ranks", "is_explained"), [(4096, True), (4097, False)])
def test_largest_runs_get_a_note_instead_of_an_explanation(monkeypatch, ranks, is_explained):
    monkeypatch.setattr(estimate, "predict", lambda spec: make_prediction(spec, notes=("own",)))
    monkeypatch.setattr(prediction_list, "explain_bottleneck", lambda prediction, others: "explained")
    (prediction,) = predict_all([make_spec(ranks=ranks)])
    assert (prediction.explanation is not None) is is_explained
    assert len(prediction.notes) == (1 if is_explained else 2)


def test_explained_run_that_is_short_of_memory_has_remedies():
    spec = make_spec("single", ranks=1, workload=workload(activation=1e9))  # 4 GB per sample, of 17
    (remedy,) = predict_all([spec])[0].remedies
    assert remedy.options == {"micro_batch": 2, "batch": 8}
