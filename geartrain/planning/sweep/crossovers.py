"""Find the values of a swept parameter at which a strategy becomes faster than another, or than one node."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import pairwise

from geartrain.common.errors import GeartrainError
from geartrain.planning.sweep.axis import AxisValue, SweepAxis
from geartrain.planning.sweep.grid import (
    SINGLE_NODE_LABEL,
    StrategyCrossover,
    SweepGrid,
    SweepPoint,
    apply_sweep_values,
)
from geartrain.run.predict.analytical import predict
from geartrain.run.predict.bottleneck import single_node_spec
from geartrain.run.predict.prediction import Prediction
from geartrain.run.predict.run_spec import RunSpec

_MAX_BISECTIONS = 20

_BISECTION_STOP_RATIO = 1.0005
"""Bisection stops when the ratio of the upper to the lower bound falls below this value."""

AxisPredictor = Callable[[AxisValue], Prediction]
"""A function that predicts a training step for a given value of the first swept parameter."""


def find_crossovers(grid: SweepGrid, base_specs: Sequence[RunSpec], weak_scaling: bool) -> Iterator[StrategyCrossover]:
    """Yield the values of the first swept parameter at which a strategy overtakes another, or a single node.

    Each is located by bisecting the analytical model between adjacent sweep points. The parameter must be numeric.

    Args:
        grid: The evaluated sweep.
        base_specs: The run to vary, once for each strategy.
        weak_scaling: Whether the global batch size grows with the number of ranks.
    """
    axis = grid.axes[0]
    if not axis.is_numeric:
        return
    for fixed, points in grid.curves_along_first_axis():
        predictors = [_strategy_predictor(spec, grid.axes, fixed, weak_scaling) for spec in base_specs]
        for before, after in pairwise(points):
            yield from _strategy_crossovers(grid, axis, fixed, before, after, predictors)
        baseline = _one_node_predictor(base_specs[0], grid.axes, fixed, weak_scaling)
        for index, name in enumerate(grid.strategies):
            for before, after in pairwise(points):
                yield from _single_node_break_even_points(
                    axis, fixed, (before, after), (index, name), (baseline, predictors[index])
                )


def _strategy_crossovers(
    grid: SweepGrid,
    axis: SweepAxis,
    fixed: Mapping[str, AxisValue],
    before: SweepPoint,
    after: SweepPoint,
    predictors: Sequence[AxisPredictor],
) -> Iterator[StrategyCrossover]:
    first = before.fastest_strategy_index
    second = after.fastest_strategy_index
    if first is None or second is None or first == second:
        return

    def order_unchanged(value: AxisValue) -> bool:
        return _ranking_key(predictors[first](value)) >= _ranking_key(predictors[second](value))

    position = _bisect(axis, before, after, order_unchanged)
    yield StrategyCrossover(axis.key, position, grid.strategies[first], grid.strategies[second], fixed)


def _single_node_break_even_points(
    axis: SweepAxis,
    fixed: Mapping[str, AxisValue],
    endpoints: tuple[SweepPoint, SweepPoint],
    strategy: tuple[int, str],
    predictors: tuple[AxisPredictor, AxisPredictor],
) -> Iterator[StrategyCrossover]:
    index, name = strategy
    is_faster = [_is_faster_than_single_node(point, index) for point in endpoints]
    if None in is_faster or is_faster[0] == is_faster[1]:
        return
    baseline, predictor = predictors

    def order_unchanged(value: AxisValue) -> bool:
        return (predictor(value).throughput > baseline(value).throughput) == is_faster[0]

    names = (name, SINGLE_NODE_LABEL) if is_faster[0] else (SINGLE_NODE_LABEL, name)
    yield StrategyCrossover(axis.key, _bisect(axis, *endpoints, order_unchanged), *names, fixed)


def _is_faster_than_single_node(point: SweepPoint, index: int) -> bool | None:
    """Return whether strategy `index` is faster than a single node, or None if either has no prediction."""
    prediction = point.predictions[index]
    if isinstance(prediction, str) or point.single_node_baseline is None:
        return None
    return prediction.throughput > point.single_node_baseline.throughput


def _ranking_key(prediction: Prediction) -> tuple[bool, float]:
    """Return a key that prefers predictions that fit into memory, and then higher throughput."""
    return prediction.fits, prediction.throughput


def _strategy_predictor(
    spec: RunSpec, axes: Sequence[SweepAxis], fixed: Mapping[str, AxisValue], weak_scaling: bool
) -> AxisPredictor:
    return lambda value: predict(apply_sweep_values(spec, axes, {axes[0].key: value, **fixed}, weak_scaling))


def _one_node_predictor(
    spec: RunSpec, axes: Sequence[SweepAxis], fixed: Mapping[str, AxisValue], weak_scaling: bool
) -> AxisPredictor:
    def predict_at(value: AxisValue) -> Prediction:
        point_spec = apply_sweep_values(spec, axes, {axes[0].key: value, **fixed}, weak_scaling)
        return predict(single_node_spec(point_spec) or point_spec)

    return predict_at


def _bisect(
    axis: SweepAxis, before: SweepPoint, after: SweepPoint, order_unchanged: Callable[[AxisValue], bool]
) -> float:
    """Bisect between two sweep points for the parameter value at which two configurations swap speed ranking.

    That is where `order_unchanged` becomes false; for an integer parameter, the first such value.
    """
    low, high = (float(point.coords[axis.key]) for point in (before, after))
    try:
        for _ in range(_MAX_BISECTIONS):
            if high - low <= 1 if axis.is_integer else 0 < high < low * _BISECTION_STOP_RATIO:
                break
            middle = _midpoint(axis, low, high)
            low, high = (middle, high) if order_unchanged(int(middle) if axis.is_integer else middle) else (low, middle)
    except GeartrainError:  # an intermediate value can be invalid, such as fewer samples than workers
        return high
    return high if axis.is_integer else _midpoint(axis, low, high)


def _midpoint(axis: SweepAxis, low: float, high: float) -> float:
    if axis.is_integer:
        return float((int(low) + int(high)) // 2)
    return math.sqrt(low * high) if low > 0 else (low + high) / 2
