"""Run a sweep: evaluate the grid, then find its crossover points."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from itertools import product

from geartrain.planning.predict.predict import PredictOptions
from geartrain.planning.sweep.axis import SweepAxis
from geartrain.planning.sweep.crossovers import find_crossovers
from geartrain.planning.sweep.grid import PredictFn, SweepGrid, evaluate_point
from geartrain.simulator.prediction.analytical import predict


def run_sweep(
    jobs: Sequence[PredictOptions],
    axes: Sequence[SweepAxis],
    *,
    predict_fn: PredictFn = predict,
    on_point_done: Callable[[], None] = lambda: None,
) -> SweepGrid:
    """Predict every strategy at every point, and return the grid with its crossovers.

    Args:
        jobs: The job to vary, once for each strategy.
        axes: One or two swept parameters.
        predict_fn: Estimator for the grid points. Crossovers are always located with the analytical model.
        on_point_done: Called after each point.
    """
    points = []
    for values in product(*(axis.values for axis in axes)):
        coords = {axis.key: value for axis, value in zip(axes, values, strict=True)}
        points.append(evaluate_point(jobs, axes, coords, predict_fn))
        on_point_done()
    grid = SweepGrid(tuple(axes), tuple(str(job.strategies) for job in jobs), tuple(points))
    crossovers = tuple(find_crossovers(grid, jobs))
    return replace(grid, crossovers=crossovers)
