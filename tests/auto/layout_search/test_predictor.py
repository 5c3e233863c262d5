"""Tests of the predictions that a layout search makes."""

import pickle

import pytest

import geartrain as gt
from geartrain.auto.layout_search.evaluator import LayoutEvaluator
from geartrain.auto.layout_search.predictor import LayoutPredictor
from geartrain.common.errors import InsufficientMemoryError
from geartrain.simulator.costs.parallel import ParallelCostModel
from geartrain.simulator.prediction.analytical import predict
from tests.auto.layout_search import builders


def test_prediction_reuses_the_cost_that_a_layout_search_evaluated(monkeypatch):
    request = builders.layout_request()
    layout = gt.Parallel(dp_shard=4)
    spec = request.run_spec(layout, 4, 8)
    expected = predict(spec)
    predictor = LayoutPredictor(request)
    LayoutEvaluator(predictor.costs, spec.placement(), 8, spec.framework_compute_model).evaluate(layout)
    monkeypatch.setattr(ParallelCostModel, "step_cost", lambda *arguments: pytest.fail("the cost was computed twice"))
    assert predictor(layout, 4, 8) == expected


def test_memory_error_keeps_its_sizes_when_pickled():
    error = pickle.loads(pickle.dumps(InsufficientMemoryError("too large", required_bytes=3, available_bytes=2)))
    assert (str(error), error.required_bytes, error.available_bytes) == ("too large", 3, 2)
