"""Summarize a sweep in words: which strategy is fastest where, and when several nodes beat a single one."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise

from geartrain.planning.sweep.axis import AxisValue, SweepAxis
from geartrain.planning.sweep.grid import SINGLE_NODE_LABEL, StrategyCrossover, SweepGrid, SweepPoint
from geartrain.run.predict.prediction import convergence_warnings

MAX_SUMMARIZED_SLICES = 6
"""If the second swept parameter has more values than this, only its first, middle and last are summarized."""


def summarize_sweep(grid: SweepGrid) -> list[str]:
    """Return sentences on which strategy is fastest as the first swept parameter varies, and when one node wins."""
    curves = list(grid.curves_along(0))
    shown = curves
    if len(curves) > MAX_SUMMARIZED_SLICES:
        shown = [curves[0], curves[len(curves) // 2], curves[-1]]
    sentences: list[str] = []
    for fixed, points in shown:
        sentences += _summarize_curve(grid, fixed, points)
    if len(grid.strategies) > 1:
        sentences += convergence_warnings([point.fastest for point in grid.points if point.fastest is not None])
    return sentences


def _summarize_curve(grid: SweepGrid, fixed: Mapping[str, AxisValue], points: Sequence[SweepPoint]) -> Iterator[str]:
    axis = grid.axes[0]
    prefix = "".join(f"At {other.key} {other.format_value(fixed[other.key])}: " for other in grid.axes[1:])
    between_strategies = []
    break_evens = []
    for crossover in grid.crossovers:
        if crossover.other_axis_value != fixed:
            continue
        position = f"{axis.key} {axis.format_value(_as_axis_value(axis, crossover.value))}"
        if crossover.faster_below == SINGLE_NODE_LABEL:
            break_evens.append(f"{crossover.faster_above} at {position}")
        elif crossover.faster_above == SINGLE_NODE_LABEL:
            break_evens.append(f"{crossover.faster_below} at {position}")
        else:
            between_strategies.append(crossover)

    verdict = _describe_fastest_strategies(grid, points, between_strategies)
    num_too_large = sum(point.fastest is not None and not point.fastest.fits for point in points)
    if num_too_large:
        verdict += f"; but nothing fits in memory at {num_too_large} of {len(points)} values"
    yield f"{prefix}{verdict}."
    if break_evens:
        yield f"{prefix}break-even with one node: {', '.join(break_evens)}."


def _describe_fastest_strategies(
    grid: SweepGrid, points: Sequence[SweepPoint], crossovers: Sequence[StrategyCrossover]
) -> str:
    axis = grid.axes[0]
    if all(point.fastest is None for point in points):
        return "nothing could be predicted"
    names = []
    for point in points:
        index = point.fastest_strategy_index
        names.append("nothing" if index is None else grid.strategies[index])
    num_changes = sum(before != after for before, after in pairwise(names))
    if num_changes == 0:
        return f"fastest at every value of {axis.key}: {names[0]}"

    clauses: list[str] = []
    if len(crossovers) != num_changes:  # string axes and failed predictions have no crossovers
        for name, point in zip(names, points, strict=True):
            clauses.append(f"{name} at {axis.format_value(point.coords[axis.key])}")
        return f"fastest: {', '.join(clauses)}"
    for crossover in crossovers:
        last_value = crossover.value
        if axis.is_integer and axis.quantity is None:  # at the crossover itself, the next strategy is already faster
            last_value -= 1
        limit = axis.format_value(_as_axis_value(axis, last_value))
        if not clauses:
            limit = f"{axis.key} {limit}"
        clauses.append(f"{crossover.faster_below} up to {limit}")
    return f"fastest: {', '.join(clauses)}, {names[-1]} beyond"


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
