"""Strategies that average models predict gradient accumulation by formula. Simulating a long period takes minutes."""

import pytest

import geartrain as gt
from geartrain.simulator.prediction.analytical import estimate_step_cost, predict
from geartrain.simulator.prediction.simulated import simulate
from geartrain.simulator.prediction.simulated_cost import simulate_step_cost


@pytest.mark.extended
@pytest.mark.parametrize("batch", [22, 512])
@pytest.mark.parametrize("name", ["local_sgd", "diloco", "streaming_diloco", "dasgd", "cocod_sgd", "kaldi_ng_sgd"])
def test_formula_matches_simulation(name, batch):
    strategy = f"{name}:period=8,num_microbatches=4"
    spec = gt.Run(workload="alexnet", cluster="ethernet-25g", strategy=strategy, workers=2, batch=batch).to_spec()
    predicted = predict(spec)
    assert predicted.estimator == "analytical model"
    assert predicted.step_time == pytest.approx(simulate(spec).step_time, rel=0.05)

    placement = spec.placement()
    memory = estimate_step_cost(spec, placement).memory
    simulated = simulate_step_cost(spec.strategy, spec.workload, placement, batch, spec.framework_compute_model).memory
    assert (memory["activations"], memory["gradients"]) == (simulated["activations"], simulated["gradients"])
