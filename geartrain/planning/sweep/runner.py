"""Run a sweep: evaluate the grid, then find its crossover points."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from itertools import product

from geartrain.planning.sweep.axis import SweepAxis
from geartrain.planning.sweep.crossovers import find_crossovers
from geartrain.planning.sweep.grid import PredictFn, SweepGrid, evaluate_point
from geartrain.prediction.analytical import predict
from geartrain.prediction.run_spec import RunSpec


def run_sweep(
    base_specs: Sequence[RunSpec],
    axes: Sequence[SweepAxis],
    *,
    predict_fn: PredictFn = predict,
    weak_scaling: bool = True,
    on_point_done: Callable[[], None] = lambda: None,
) -> SweepGrid:
    """Predict every strategy at every point, and return the grid with its crossovers.

    Args:
        base_specs: The run to vary, once for each strategy.
        axes: One or two swept parameters.
        predict_fn: Estimator for the grid points. Crossovers are always located with the analytical model.
        weak_scaling: If True, the batch size per rank stays fixed as the rank count varies. Otherwise the global batch
            size does.
        on_point_done: Called after each point.
    """
    points = []
    for values in product(*(axis.values for axis in axes)):
        coords = {axis.key: value for axis, value in zip(axes, values, strict=True)}
        points.append(evaluate_point(base_specs, axes, coords, predict_fn, weak_scaling))
        on_point_done()
    grid = SweepGrid(tuple(axes), tuple(str(spec.strategy) for spec in base_specs), tuple(points))
    crossovers = tuple(find_crossovers(grid, base_specs, weak_scaling))
    return replace(grid, crossovers=crossovers)
