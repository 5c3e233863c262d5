"""Summarize a sweep in words: which strategy is fastest where, and when several nodes beat a single one."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from itertools import groupby

from geartrain.planning.sweep.axis import AxisValue, SweepAxis
from geartrain.planning.sweep.grid import SINGLE_NODE_LABEL, StrategyCrossover, SweepGrid, SweepPoint
from geartrain.run.predict.prediction import convergence_warnings

MAX_SUMMARIZED_SLICES = 6
"""If the second swept parameter has more values than this, only its first, middle and last are summarized."""


def summarize_sweep(grid: SweepGrid) -> list[str]:
    """Return sentences on which strategy is fastest as the first swept parameter varies, and when one node wins."""
    slices = list(grid.curves_along_first_axis())
    shown = slices if len(slices) <= MAX_SUMMARIZED_SLICES else [slices[0], slices[len(slices) // 2], slices[-1]]
    sentences = [sentence for fixed, points in shown for sentence in _summarize_along_first_axis(grid, fixed, points)]
    winners = [
        point.predictions[index]
        for _, points in slices
        for point in points
        if (index := point.fastest_strategy_index) is not None
    ]
    contested = [run for run in winners if len(grid.strategies) > 1 and not isinstance(run, str)]
    return [*sentences, *convergence_warnings(contested)]


def _summarize_along_first_axis(
    grid: SweepGrid, fixed: Mapping[str, AxisValue], points: Sequence[SweepPoint]
) -> Iterator[str]:
    axis = grid.axes[0]
    prefix = "".join(f"At {other.key} {other.format_value(fixed[other.key])}: " for other in grid.axes[1:])
    crossovers = [crossover for crossover in grid.crossovers if crossover.other_axis_value == fixed]
    yield prefix + _describe_fastest_strategies(
        grid,
        axis,
        points,
        [
            crossover
            for crossover in crossovers
            if SINGLE_NODE_LABEL not in (crossover.faster_below, crossover.faster_above)
        ],
    )
    break_evens = [
        crossover for crossover in crossovers if SINGLE_NODE_LABEL in (crossover.faster_below, crossover.faster_above)
    ]
    if break_evens:
        clauses = ", ".join(
            f"{_strategy_name(crossover)} at {axis.key} {axis.format_value(_as_axis_value(axis, crossover.value))}"
            for crossover in break_evens
        )
        yield f"{prefix}break-even with one node: {clauses}."


def _describe_fastest_strategies(
    grid: SweepGrid, axis: SweepAxis, points: Sequence[SweepPoint], crossovers: Sequence[StrategyCrossover]
) -> str:
    winners = [winner for winner, _ in groupby(points, key=lambda point: point.fastest_strategy_index)]
    if winners == [None]:
        predicted = any(not isinstance(run, str) for point in points for run in point.predictions)
        return "nothing fits in memory." if predicted else "nothing could be predicted."
    names = ["nothing that can be predicted" if index is None else grid.strategies[index] for index in winners]
    if len(winners) == 1:
        return f"fastest at every value of {axis.key}: {names[0]}."
    if len(crossovers) != len(winners) - 1:  # string axes and failed predictions have no crossovers
        clauses = [
            f"{name} at {axis.format_value(value)}"
            for name, value in _fastest_strategy_by_axis_value(grid, axis, points)
        ]
        return f"fastest: {', '.join(clauses)}."
    clauses = [f"{names[0]} up to {axis.key} {axis.format_value(_as_axis_value(axis, crossovers[0].value))}"]
    clauses += [
        f"{name} up to {axis.format_value(_as_axis_value(axis, crossover.value))}"
        for name, crossover in zip(names[1:], crossovers[1:], strict=False)
    ]
    return f"fastest: {', '.join(clauses)}, {names[-1]} beyond."


def _fastest_strategy_by_axis_value(
    grid: SweepGrid, axis: SweepAxis, points: Sequence[SweepPoint]
) -> Iterator[tuple[str, AxisValue]]:
    for point in points:
        name = "nothing" if point.fastest_strategy_index is None else grid.strategies[point.fastest_strategy_index]
        yield name, point.coords[axis.key]


def _strategy_name(crossover: StrategyCrossover) -> str:
    return crossover.faster_above if crossover.faster_below == SINGLE_NODE_LABEL else crossover.faster_below


def _as_axis_value(axis: SweepAxis, position: float) -> AxisValue:
    return int(position) if axis.is_integer else position


def describe_crossover(grid: SweepGrid, crossover: StrategyCrossover) -> str:
    """Describe the swept value at which one strategy overtakes another.

    For example: "ranks 16: dear is faster below, ddp above".
    """
    axis = grid.axes[0]
    suffix = "".join(
        f", {other.key} {other.format_value(crossover.other_axis_value[other.key])}" for other in grid.axes[1:]
    )
    position = f"{axis.key} {axis.format_value(_as_axis_value(axis, crossover.value))}{suffix}"
    return f"{position}: {crossover.faster_below} is faster below, {crossover.faster_above} above"
