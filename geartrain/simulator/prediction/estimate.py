"""Predicts one run with the analytical model or by simulation."""

from __future__ import annotations

from dataclasses import replace

from geartrain.common.options import Option
from geartrain.simulator.prediction.analytical import predict
from geartrain.simulator.prediction.prediction import Prediction
from geartrain.simulator.prediction.run_spec import RunSpec
from geartrain.simulator.prediction.simulated import simulate
from geartrain.simulator.workload.spec import Workload


def predict_one(spec: RunSpec, *, simulated: bool = False) -> Prediction:
    """Predict one run's step cost, without a bottleneck analysis. Raises `GeartrainError` if that is impossible."""
    prediction = simulate(spec) if simulated else predict(spec)
    return replace(prediction, notes=(*prediction.notes, *_embedding_skew_warnings(spec)))


def _embedding_skew_warnings(spec: RunSpec) -> tuple[str, ...]:
    """Return a warning if some embedding rows are looked up far more often, but caching is not modeled."""
    if spec.compute_model.models_embedding_cache or not _has_skewed_lookups(spec.workload):
        return ()
    with_cache = Option("compute", "profile:v100")
    return (f"the skew of lookups has no effect: {spec.compute_model} does not model a cache, but {with_cache} does",)


def _has_skewed_lookups(workload: Workload) -> bool:
    for layer in workload.layers:
        if any(kernel.lookup and kernel.lookup.skew for kernel in layer.forward_kernels):
            return True
    return False
