"""The grid of a sweep: a prediction for every strategy at every combination of axis values."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import product

from geartrain.common.errors import GeartrainError
from geartrain.planning.sweep.axis import STRATEGY_OPTION_PREFIX, AxisValue, SweepAxis
from geartrain.run.predict.analytical import predict
from geartrain.run.predict.bottleneck import single_node_spec
from geartrain.run.predict.prediction import Prediction
from geartrain.run.predict.run_spec import RunSpec
from geartrain.run.predict.what_if import with_cluster_value
from geartrain.training.core.strategy_format import format_options
from geartrain.training.core.strategy_parser import build_strategy

SINGLE_NODE_LABEL = "one node"
"""Name of the single-node baseline in tables and charts."""

PredictFn = Callable[[RunSpec], Prediction]


@dataclass(frozen=True)
class SweepPoint:
    """Each strategy's predicted step cost at one combination of swept parameter values.

    Attributes:
        coords: The value of each axis, by key.
        predictions: For each strategy, its prediction or an error message.
        single_node_baseline: Prediction for a single node with the same batch size per device. None if the run already
            uses only one node.
    """

    coords: Mapping[str, AxisValue]
    predictions: tuple[Prediction | str, ...]
    single_node_baseline: Prediction | None = None

    @property
    def fastest_strategy_index(self) -> int | None:
        """Index of the fastest strategy, preferring those that fit into memory. None if all predictions failed."""
        valid = [
            (prediction, index)
            for index, prediction in enumerate(self.predictions)
            if isinstance(prediction, Prediction)
        ]
        fitting = [(prediction, index) for prediction, index in valid if prediction.fits] or valid
        return min(fitting, key=lambda pair: pair[0].step_time)[1] if fitting else None


@dataclass(frozen=True)
class StrategyCrossover:
    """A value of a swept parameter at which one strategy, or the single-node baseline, overtakes another.

    Attributes:
        axis_key: Key of the axis.
        value: Position on the axis. On an integer axis, the first value at which `faster_above` is faster.
        faster_below: Name of the faster one below `value`.
        faster_above: Name of the faster one above `value`.
        other_axis_value: The value of the other axis, by key.
    """

    axis_key: str
    value: float
    faster_below: str
    faster_above: str
    other_axis_value: Mapping[str, AxisValue] = field(default_factory=dict)


@dataclass(frozen=True)
class SweepGrid:
    """The predictions of a parameter sweep, with the values at which strategies overtake each other and warnings.

    Points are sorted by the first swept parameter, then by the second.
    """

    axes: tuple[SweepAxis, ...]
    strategies: tuple[str, ...]
    points: tuple[SweepPoint, ...]
    crossovers: tuple[StrategyCrossover, ...] = ()
    warnings: tuple[str, ...] = ()

    def curves_along_first_axis(self) -> Iterator[tuple[Mapping[str, AxisValue], list[SweepPoint]]]:
        """Yield one curve per value of the second swept parameter, as ({name: value}, points along the first)."""
        if len(self.axes) == 1:
            yield {}, list(self.points)
            return
        other = self.axes[1]
        for value in other.values:
            yield {other.key: value}, [point for point in self.points if point.coords[other.key] == value]


def evaluate_grid(
    base_specs: Sequence[RunSpec],
    axes: Sequence[SweepAxis],
    *,
    predict_fn: PredictFn,
    weak_scaling: bool,
    on_point_done: Callable[[], None],
) -> SweepGrid:
    """Predict every strategy at every combination of swept parameter values.

    The grid's `crossovers` and `warnings` are left empty. See `run_sweep` for the arguments.
    """
    points = []
    for values in product(*(axis.values for axis in axes)):
        coords = {axis.key: value for axis, value in zip(axes, values, strict=True)}
        points.append(_evaluate_point(base_specs, axes, coords, predict_fn, weak_scaling))
        on_point_done()
    return SweepGrid(tuple(axes), tuple(str(spec.strategy) for spec in base_specs), tuple(points))


def apply_sweep_values(
    spec: RunSpec, axes: Sequence[SweepAxis], coords: Mapping[str, AxisValue], weak_scaling: bool
) -> RunSpec:
    """Return the run `spec` with the swept parameters set to the values in `coords`.

    The number of ranks is set first, because the global batch size depends on it.
    """
    for axis in sorted(axes, key=lambda axis: axis.key != "ranks"):
        spec = _apply_sweep_value(spec, axis, coords[axis.key], weak_scaling)
    return spec


def _apply_sweep_value(spec: RunSpec, axis: SweepAxis, value: AxisValue, weak_scaling: bool) -> RunSpec:
    """Return the run `spec` with one swept parameter set. A strategy option that it lacks is ignored."""
    if axis.key == "ranks":
        batch = spec.batch * int(value) // spec.ranks if weak_scaling else spec.batch
        return replace(spec, ranks=int(value), batch=batch)
    if axis.key == "batch":
        return replace(spec, batch=int(value))
    if axis.key == "batch_per_worker":
        return replace(spec, batch=int(value) * spec.ranks)
    if axis.key.startswith(STRATEGY_OPTION_PREFIX):
        return _apply_strategy_option(spec, axis, value)
    return replace(spec, cluster=with_cluster_value(spec.cluster, axis.key, value))


def _apply_strategy_option(spec: RunSpec, axis: SweepAxis, value: AxisValue) -> RunSpec:
    name = axis.key.removeprefix(STRATEGY_OPTION_PREFIX)
    options = format_options(spec.strategy)
    if name not in options:
        return spec
    return replace(spec, strategy=build_strategy(type(spec.strategy), {**options, name: axis.format_option(value)}))


def _evaluate_point(
    base_specs: Sequence[RunSpec],
    axes: Sequence[SweepAxis],
    coords: Mapping[str, AxisValue],
    predict_fn: PredictFn,
    weak_scaling: bool,
) -> SweepPoint:
    predictions: list[Prediction | str] = []
    baseline: Prediction | None = None
    for spec in base_specs:
        try:
            point_spec = apply_sweep_values(spec, axes, coords, weak_scaling)
            predictions.append(predict_fn(point_spec))
            baseline = baseline or _predict_one_node(point_spec)
        except GeartrainError as error:
            predictions.append(str(error))
    return SweepPoint(coords, tuple(predictions), baseline)


def _predict_one_node(spec: RunSpec) -> Prediction | None:
    baseline_spec = single_node_spec(spec)
    return predict(baseline_spec) if baseline_spec else None
