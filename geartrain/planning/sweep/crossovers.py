"""Find the values of a swept parameter at which a strategy becomes faster than another, or than one node."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise

from geartrain.common.errors import ConfigurationError, GeartrainError
from geartrain.planning.predict.predict import PredictOptions
from geartrain.planning.sweep.axis import AxisValue, SweepAxis
from geartrain.planning.sweep.grid import (
    SINGLE_NODE_LABEL,
    StrategyCrossover,
    SweepGrid,
    SweepPoint,
    apply_sweep_values,
    evaluate_point,
    predict_one_node,
    ranking_key,
)
from geartrain.simulator.prediction.analytical import predict
from geartrain.simulator.prediction.prediction import Prediction
from geartrain.simulator.prediction.run_spec import RunSpec

_MAX_BISECTIONS = 20

_BISECTION_STOP_RATIO = 1.0005
"""Bisection stops when the ratio of the upper to the lower bound falls below this value."""


def find_crossovers(grid: SweepGrid, jobs: Sequence[PredictOptions]) -> Iterator[StrategyCrossover]:
    """Yield the values of the first swept parameter at which a strategy overtakes another, or a single node.

    Each is located by bisecting the analytical model between adjacent sweep points. The parameter must be numeric.

    Args:
        grid: The evaluated sweep.
        jobs: The job to vary, once for each strategy.
    """
    if not grid.axes[0].is_numeric:
        return
    for fixed, points in grid.curves():
        curve = _Curve(grid, jobs, fixed)
        for before, after in pairwise(points):
            yield from curve.strategy_crossovers(before, after)
        for index in range(len(grid.strategies)):
            for before, after in pairwise(points):
                yield from curve.break_even_points(index, before, after)


@dataclass(frozen=True)
class _Curve:
    """The runs along the first axis, at the value `fixed` of the other. Strategies go by their index."""

    grid: SweepGrid
    jobs: Sequence[PredictOptions]
    fixed: Mapping[str, AxisValue]

    @property
    def axis(self) -> SweepAxis:
        return self.grid.axes[0]

    def spec_at(self, index: int, value: AxisValue) -> RunSpec:
        coords = {self.axis.key: value, **self.fixed}
        return apply_sweep_values(self.jobs[index], self.grid.axes, coords)

    def strategy_crossovers(
        self, before: SweepPoint, after: SweepPoint, found: tuple[int, ...] = ()
    ) -> Iterator[StrategyCrossover]:
        """Yield the changes of the winner between two points. `found` has the winners around them."""
        first = before.winner_index
        second = after.winner_index
        if first is None or second is None or first == second:
            return

        def order_unchanged(value: AxisValue) -> bool:
            return ranking_key(predict(self.spec_at(first, value))) >= ranking_key(predict(self.spec_at(second, value)))

        position = _bisect(self.axis, before, after, order_unchanged)
        # Where these two are equal, a third may beat both.
        found = (*found, first, second)
        coords = {self.axis.key: int(position) if self.axis.is_integer else position, **self.fixed}
        middle = evaluate_point(self.jobs, self.grid.axes, coords, predict)
        if middle.winner_index is not None and middle.winner_index not in found and coords != after.coords:
            yield from self.strategy_crossovers(before, middle, found)
            yield from self.strategy_crossovers(middle, after, found)
            return
        names = self.grid.strategies
        yield StrategyCrossover(self.axis.key, position, names[first], names[second], self.fixed)

    def break_even_points(self, index: int, before: SweepPoint, after: SweepPoint) -> Iterator[StrategyCrossover]:
        was_faster = _is_faster_than_single_node(before, index)
        is_faster = _is_faster_than_single_node(after, index)
        if was_faster is None or is_faster is None or was_faster == is_faster:
            return

        def order_unchanged(value: AxisValue) -> bool:
            throughput = predict(self.spec_at(index, value)).throughput
            return (throughput > self.one_node_throughput(before, value)) == was_faster

        position = _bisect(self.axis, before, after, order_unchanged)
        name = self.grid.strategies[index]
        if was_faster:
            yield StrategyCrossover(self.axis.key, position, name, SINGLE_NODE_LABEL, self.fixed)
        else:
            yield StrategyCrossover(self.axis.key, position, SINGLE_NODE_LABEL, name, self.fixed)

    def one_node_throughput(self, neighbor: SweepPoint, value: AxisValue) -> float:
        """Return the baseline's throughput at `value`, with the strategy that `evaluate_point` chose for `neighbor`."""
        for index, prediction in enumerate(neighbor.predictions):
            if isinstance(prediction, Prediction):
                baseline = predict_one_node(self.spec_at(index, value), self.jobs[index].batch is None)
                if baseline is not None:
                    return baseline.throughput
        raise ConfigurationError("no strategy runs on one node")


def _is_faster_than_single_node(point: SweepPoint, index: int) -> bool | None:
    """Return whether strategy `index` is faster than a single node, or None if either has no prediction."""
    prediction = point.predictions[index]
    if isinstance(prediction, str) or point.single_node_baseline is None:
        return None
    return prediction.throughput > point.single_node_baseline.throughput


def _bisect(
    axis: SweepAxis, before: SweepPoint, after: SweepPoint, order_unchanged: Callable[[AxisValue], bool]
) -> float:
    """Bisect between two sweep points for the parameter value at which two configurations swap speed ranking.

    That is where `order_unchanged` becomes false; for an integer parameter, the first such value.
    """
    low = float(before.coords[axis.key])
    high = float(after.coords[axis.key])
    try:
        for _ in range(_MAX_BISECTIONS):
            if axis.is_integer:
                is_narrow = high - low <= 1
            else:
                is_narrow = 0 < high < low * _BISECTION_STOP_RATIO
            if is_narrow:
                break
            middle = _midpoint(axis, low, high)
            if order_unchanged(int(middle) if axis.is_integer else middle):
                low = middle
            else:
                high = middle
    except GeartrainError:  # an intermediate value can be invalid, such as fewer samples than workers
        return high
    return high if axis.is_integer else _midpoint(axis, low, high)


def _midpoint(axis: SweepAxis, low: float, high: float) -> float:
    if axis.is_integer:
        return float((int(low) + int(high)) // 2)
    return math.sqrt(low * high) if low > 0 else (low + high) / 2
