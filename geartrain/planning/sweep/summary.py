"""Summarize a sweep in words: which strategy is fastest where, and when several nodes beat a single one."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise

from geartrain.common.options import Option
from geartrain.planning.sweep.axis import AxisValue, SweepAxis
from geartrain.planning.sweep.grid import SINGLE_NODE_LABEL, StrategyCrossover, SweepGrid, SweepPoint
from geartrain.simulator.prediction.prediction import Prediction, convergence_warnings

MAX_SUMMARIZED_SLICES = 6
"""If the second swept parameter has more values than this, only its first, middle and last are summarized."""

_TIE_TOLERANCE = 0.05  # as in a comparison


def summarize_sweep(grid: SweepGrid) -> list[str]:
    """Return sentences on which strategy is fastest as the first swept parameter varies, and when one node wins."""
    curves = list(grid.curves())
    shown = curves
    if len(curves) > MAX_SUMMARIZED_SLICES:
        shown = [curves[0], curves[len(curves) // 2], curves[-1]]
    sentences: list[str] = []
    for fixed, points in shown:
        sentences += _summarize_curve(grid, fixed, points)
    if len(grid.strategies) > 1:
        sentences += convergence_warnings([point.fastest for point in grid.points if point.fastest is not None])
    return [*sentences, *grid.task_warnings]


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

    too_large = [point for point in points if point.fastest is not None and not point.fastest.fits]
    if len(too_large) == len(points):
        yield f"{prefix}nothing fits in memory at any value of {axis.key}; try a smaller {Option('micro_batch')}."
        return
    others = [point for point in points if point.fastest is None or point.fastest.fits]
    verdict = _describe_fastest_strategies(grid, others, between_strategies)
    if too_large and len(grid.strategies) > 1:
        verdict += f"; but nothing fits in memory at {len(too_large)} of {len(points)} values"
    num_slower = sum(_is_slower_than_one_node(point) for point in others)
    if num_slower:
        verdict += f"; one node is faster at {num_slower} of {len(points)} values"
    yield f"{prefix}{verdict}."
    if break_evens:
        yield f"{prefix}as fast as one node alone: {', '.join(break_evens)}."


def _is_slower_than_one_node(point: SweepPoint) -> bool:
    baseline = point.single_node_baseline
    if baseline is None or point.fastest is None:
        return False
    return baseline.fits and baseline.throughput > point.fastest.throughput


def _is_about_fastest(point: SweepPoint, index: int) -> bool:
    prediction = point.predictions[index]
    if not isinstance(prediction, Prediction) or point.fastest is None:
        return False
    return prediction.fits and prediction.throughput * (1 + _TIE_TOLERANCE) >= point.fastest.throughput


def _describe_fastest_strategies(
    grid: SweepGrid, points: Sequence[SweepPoint], crossovers: Sequence[StrategyCrossover]
) -> str:
    axis = grid.axes[0]
    if all(point.fastest is None for point in points):
        return "nothing could be predicted"
    if len(grid.strategies) == 1:
        values = [axis.format_value(point.coords[axis.key]) for point in points if point.fastest is not None]
        where = "every value" if len(values) == len(axis.values) else ", ".join(values)
        is_tight = any(point.fastest and point.fastest.verdict == "tight" for point in points)
        return f"{'may fit' if is_tight else 'fits'} with {axis.key} at {where}"
    tied = []
    for position, name in enumerate(grid.strategies):
        if all(_is_about_fastest(point, position) for point in points):
            tied.append(name)

    names = []
    for point in points:
        index = point.fastest_strategy_index
        names.append("nothing" if index is None else grid.strategies[index])
    num_changes = sum(before != after for before, after in pairwise(names))
    # If one strategy is never far behind, a lead that keeps changing is no reason to switch.
    if len(tied) > 1 or (tied and num_changes > 1):
        return f"within {_TIE_TOLERANCE:.0%} of the fastest at every value of {axis.key}: {', '.join(tied)}"
    if num_changes == 0:
        return f"fastest at every value of {axis.key}: {names[0]}"

    clauses: list[str] = []
    if len(crossovers) < num_changes or "nothing" in names:  # string axes and failed predictions have no crossovers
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
