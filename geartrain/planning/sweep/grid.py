"""The grid of a sweep: a prediction for every strategy at every combination of axis values."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from geartrain.common.errors import GeartrainError
from geartrain.core.options.formatting import format_options
from geartrain.core.strategy_parser import with_options
from geartrain.planning.predict.bottleneck import single_node_spec
from geartrain.planning.predict.predict import PredictOptions, build_prediction_specs
from geartrain.planning.predict.what_if import with_cluster_value
from geartrain.planning.sweep.axis import JOB_KEYS, STRATEGY_OPTION_PREFIX, AxisValue, SweepAxis
from geartrain.simulator.prediction.analytical import predict
from geartrain.simulator.prediction.prediction import Prediction
from geartrain.simulator.prediction.run_spec import RunSpec

SINGLE_NODE_LABEL = "one node"
"""Name of the single-node baseline in tables and charts."""

PredictFn = Callable[[RunSpec], Prediction]


def ranking_key(prediction: Prediction) -> tuple[bool, float]:
    """Return a key that prefers predictions that fit into memory, and then higher throughput.

    Step times cannot be compared, because some strategies choose their own number of samples per step.
    """
    return prediction.fits, prediction.throughput


@dataclass(frozen=True)
class SweepPoint:
    """Each strategy's predicted step cost at one combination of swept parameter values.

    Attributes:
        coords: The value of each axis, by key.
        predictions: For each strategy, its prediction or an error message.
        single_node_baseline: See `predict_one_node`.
    """

    coords: Mapping[str, AxisValue]
    predictions: tuple[Prediction | str, ...]
    single_node_baseline: Prediction | None = None

    @property
    def fastest_strategy_index(self) -> int | None:
        """Index of the fastest strategy, preferring those that fit into memory. None if all predictions failed."""
        keys = {}
        for index, prediction in enumerate(self.predictions):
            if isinstance(prediction, Prediction):
                keys[index] = ranking_key(prediction)
        return max(keys, key=lambda index: keys[index], default=None)

    @property
    def fastest(self) -> Prediction | None:
        """The prediction at `fastest_strategy_index`."""
        valid = [prediction for prediction in self.predictions if isinstance(prediction, Prediction)]
        return max(valid, key=ranking_key, default=None)

    @property
    def winner_index(self) -> int | None:
        """Index of the fastest strategy that fits into memory, or None if there is none."""
        if self.fastest is None or not self.fastest.fits:
            return None
        return self.fastest_strategy_index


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
    """The predictions of a parameter sweep, with the values at which strategies overtake each other.

    Points are sorted by the first swept parameter, then by the second. `task_warnings` are what `train` would say about
    the strategies with this task, such as an overlap that its gradient clipping prevents.
    """

    axes: tuple[SweepAxis, ...]
    strategies: tuple[str, ...]
    points: tuple[SweepPoint, ...]
    crossovers: tuple[StrategyCrossover, ...] = ()
    task_warnings: tuple[str, ...] = ()

    def curves(self) -> Iterator[tuple[Mapping[str, AxisValue], list[SweepPoint]]]:
        """Yield one curve per value of the second swept parameter, as ({key: value}, points along the first)."""
        if len(self.axes) == 1:
            yield {}, list(self.points)
            return
        other = self.axes[1]
        for value in other.values:
            yield {other.key: value}, [point for point in self.points if point.coords[other.key] == value]


def job_fields_at(coords: Mapping[str, AxisValue]) -> dict[str, Any]:
    """Return those of the swept values that are fields of a job, as its arguments."""
    changes: dict[str, Any] = {}
    for key in JOB_KEYS & coords.keys():
        value = {"true": True, "false": False}.get(str(coords[key]).lower(), coords[key])
        changes["workers" if key == "ranks" else key] = value
    return changes


def job_at(job: PredictOptions, coords: Mapping[str, AxisValue]) -> PredictOptions:
    """Return `job` with those of the swept values that are its fields."""
    changes = job_fields_at(coords)
    if "batch" in changes:
        changes["batch_per_worker"] = None
    return replace(job, **changes)


def apply_sweep_values(job: PredictOptions, axes: Sequence[SweepAxis], coords: Mapping[str, AxisValue]) -> RunSpec:
    """Return the run of `job` at `coords`. A strategy option that it lacks is ignored."""
    spec = build_prediction_specs(job_at(job, coords))[0]
    for axis in axes:
        if axis.key.startswith(STRATEGY_OPTION_PREFIX):
            spec = _apply_strategy_option(spec, axis, coords[axis.key])
        elif axis.key not in JOB_KEYS:
            spec = replace(spec, cluster=with_cluster_value(spec.cluster, axis.key, coords[axis.key]))
    return spec


def _apply_strategy_option(spec: RunSpec, axis: SweepAxis, value: AxisValue) -> RunSpec:
    name = axis.key.removeprefix(STRATEGY_OPTION_PREFIX)
    if name not in format_options(spec.strategy):
        return spec
    return replace(spec, strategy=with_options(spec.strategy, {name: axis.format_option(value)}))


def evaluate_point(
    jobs: Sequence[PredictOptions], axes: Sequence[SweepAxis], coords: Mapping[str, AxisValue], predict_fn: PredictFn
) -> SweepPoint:
    """Predict every strategy at `coords`. The baseline is that of the first strategy that also runs on one node."""
    predictions: list[Prediction | str] = []
    baseline: Prediction | None = None
    for job in jobs:
        try:
            point_spec = apply_sweep_values(job, axes, coords)
            predictions.append(predict_fn(point_spec))
        except GeartrainError as error:
            predictions.append(str(error))
        else:
            baseline = baseline or predict_one_node(point_spec, weak_scaling=job.batch is None)
    return SweepPoint(coords, tuple(predictions), baseline)


def predict_one_node(spec: RunSpec, weak_scaling: bool) -> Prediction | None:
    """Return the prediction for the first node of a run alone, or None if it has one node or cannot run on one.

    With `weak_scaling`, the node has its share of the batch. Otherwise it has all of it, halved until it fits, as with
    gradient accumulation.
    """
    baseline_spec = single_node_spec(spec)
    if baseline_spec is None:
        return None
    batch = baseline_spec.batch if weak_scaling else spec.batch
    try:
        while batch > baseline_spec.batch:
            prediction = predict(replace(baseline_spec, batch=batch))
            if prediction.fits:
                return prediction
            batch //= 2
        return predict(baseline_spec)
    except GeartrainError:
        return None
