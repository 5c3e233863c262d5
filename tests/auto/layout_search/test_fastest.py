"""Tests of the layouts that the search of `compare` tries."""

import geartrain as gt
from geartrain.auto.layout_search.fastest import fastest_layouts
from geartrain.simulator.prediction.analytical import predict
from tests.auto.layout_search import builders


def predicted_candidates(memory, **workload):
    request = builders.layout_request(
        workload=builders.block_workload(**workload), cluster=builders.cluster(memory=memory)
    )
    return [
        predict(request.run_spec(strategy, 4, 8)) for strategy in fastest_layouts(request.run_spec(gt.DDP(), 4, 8), 2)
    ]


def test_candidates_are_exact_and_fit_and_the_fastest_comes_first():
    first, second = predicted_candidates("4 GiB")
    assert first.spec.strategy != second.spec.strategy
    assert first.spec.strategy.effect == second.spec.strategy.effect == "exact"
    assert first.fits and second.fits
    assert first.step_time <= 1.005 * second.step_time  # the mesh search takes a smaller gain for a tie


def test_layouts_without_model_parallelism_have_their_usual_names():
    found = predicted_candidates("4 GiB", count=1, flop=1e12)
    assert found
    assert {prediction.spec.strategy.name for prediction in found} <= {"ddp", "zero1", "zero2", "fsdp"}


def test_there_are_no_candidates_if_nothing_fits():
    assert predicted_candidates("1 MiB") == []
