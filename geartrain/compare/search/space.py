"""The strategies that the search may try, the values of their options, and their predicted step times."""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace

from geartrain.auto.layout_search.fastest import fastest_layouts
from geartrain.common.errors import ConfigurationError
from geartrain.compare.search.candidate import Candidate
from geartrain.core.options.fields import changed_options
from geartrain.core.strategy import Strategy
from geartrain.core.strategy_parser import replace_options
from geartrain.core.task.definition import Task
from geartrain.simulator.costs.model import CostModel
from geartrain.simulator.prediction.analytical import predict
from geartrain.simulator.prediction.prediction import Prediction
from geartrain.simulator.prediction.run_spec import RunSpec
from geartrain.simulator.search_space import OptionValues, SearchSpace
from geartrain.strategies import STRATEGY_REGISTRY
from geartrain.strategies.data_parallel.single import Single

_NUM_MESHES = 2

_MAX_VARIANTS = 500
"""A larger search space is sampled at even intervals, since every combination costs a prediction for each batch."""


@dataclass(frozen=True)
class Family:
    """A strategy, and the values that the search tries for its options.

    Attributes:
        learning_options: The options that change learning, each with its mildest value first.
        timing_options: Those with which an exact strategy stays exact, so that a prediction can choose among them.
        is_required: Whether it races even if it cannot be predicted, because it declares a search space or was named.
    """

    start: Strategy
    learning_options: OptionValues
    timing_options: OptionValues
    is_required: bool

    @staticmethod
    def of(start: Strategy, space: OptionValues, *, is_required: bool) -> Family:
        """Divide the options of `space` that `start` leaves at their defaults."""
        learning_options = {}
        timing_options = {}
        for option, values in space.items():
            if option in changed_options(start) or not values:
                continue
            variants = [with_values(start, {option: value}) for value in values]
            if all(variant.effect == "exact" for variant in [start, *variants] if variant is not None):
                timing_options[option] = values
            else:
                learning_options[option] = values
        return Family(start, learning_options, timing_options, is_required)

    def variants(self) -> dict[tuple[int, ...], Strategy]:
        """Return the valid combinations of `learning_options`, by the positions of their values."""
        combinations = list(itertools.product(*(range(len(values)) for values in self.learning_options.values())))
        variants = {}
        for positions in combinations[:: math.ceil(len(combinations) / _MAX_VARIANTS)]:
            variant = self.variant(positions)
            if variant is not None:
                variants[positions] = variant
        return variants

    def variant(self, positions: Sequence[int]) -> Strategy | None:
        """Return the strategy with the values at these positions, or None if it rejects them."""
        values = {}
        for (option, choices), position in zip(self.learning_options.items(), positions, strict=True):
            values[option] = choices[position]
        return with_values(self.start, values)

    def neighbors(self, strategy: Strategy) -> Iterator[Strategy]:
        """Yield `strategy` with the next milder and the next harsher value of each option that changes learning."""
        for option, values in self.learning_options.items():
            if getattr(strategy, option) not in values:
                continue
            position = list(values).index(getattr(strategy, option))
            for other in (position - 1, position + 1):
                if 0 <= other < len(values):
                    variant = with_values(strategy, {option: values[other]})
                    if variant is not None:
                        yield variant

    def refinements(self, strategy: Strategy, steps: float) -> Iterator[Strategy]:
        """Yield `strategy` with each of its `SearchSpace.refinements`. Options that the user has set stay."""
        given = changed_options(self.start)
        if type(strategy) is not type(self.start):
            return
        if any(getattr(strategy, option) != getattr(self.start, option) for option in given):
            return
        for values in SearchSpace.of(strategy).refinements(steps):
            variant = with_values(strategy, {option: value for option, value in values.items() if option not in given})
            if variant is not None and variant != strategy:
                yield variant


def with_values(strategy: Strategy, values: dict[str, object]) -> Strategy | None:
    """Return `strategy` with these options, or None if it rejects them."""
    try:
        return replace_options(strategy, **values) if values else strategy
    except ConfigurationError:
        return None


def list_families(task: Task, named: Sequence[Strategy] | None) -> list[Family]:
    """Return the families of the `named` strategies, or else of all registered ones that suit the task."""
    if named is not None:
        distributed = [strategy for strategy in named if not isinstance(strategy, Single)]
        return [Family.of(strategy, SearchSpace.of(strategy).options, is_required=True) for strategy in distributed]
    families = []
    for entry in STRATEGY_REGISTRY.values():
        if entry.kind is Single or entry.kind.task_kind not in (None, task.kind):
            continue
        start = entry.kind()
        # A cluster file does not say whether its switch can sum, and `auto` only picks one of the others.
        if start.requirements.aggregating_switch or start.effect == "chosen":
            continue
        # The values that a preset inherits are tried with the strategy that it is a preset of.
        space = SearchSpace.of(start).options
        if SearchSpace.registered_for(entry.kind) is None:
            space = {}
        families.append(Family.of(start, space, is_required=bool(space)))
    return families


class StepPredictor:
    """Predicts step times for one task and cluster.

    Args:
        spec: The task's traced step on the cluster, or None if it cannot be traced.
    """

    def __init__(self, spec: RunSpec | None) -> None:
        self._spec = spec
        self._seconds: dict[tuple[str, int, int], tuple[float, float]] = {}  # of a step, and of its compute
        self._computes: dict[tuple[int, int], tuple[float, float]] = {}  # measured, and predicted

    def calibrate(self, measured: Candidate, compute: float) -> None:
        """Correct the predictions for the workers and the batch of a candidate by its measured seconds of compute.

        A trace has the shapes of one batch, and may be far off for a model whose work depends on its data.
        `compute` must be that of the busiest worker, as in a prediction. Another's would correct a straggler away.
        """
        prediction = self._prediction(measured.strategy, measured.workers, measured.batch)
        if prediction is not None and prediction.compute > 0:
            self._computes[measured.workers, measured.batch] = (compute, prediction.compute)

    def can_predict(self, strategy: Strategy) -> bool:
        """Return whether there is a formula for `strategy`. Simulating all others would cost more than racing some."""
        return self._spec is not None and CostModel.of(strategy).is_analytical

    def __call__(self, strategy: Strategy, workers: int, batch: int) -> float:
        """Return the seconds of a step, or infinity if the run is invalid or does not fit in memory."""
        key = (str(strategy), workers, batch)
        if key not in self._seconds:
            prediction = self._prediction(strategy, workers, batch)
            self._seconds[key] = (math.inf, 0.0) if prediction is None else (prediction.step_time, prediction.compute)
        step_time, compute = self._seconds[key]
        if (workers, batch) not in self._computes:
            return step_time
        measured, predicted = self._computes[workers, batch]
        # A strategy that skips most of the measured one's work also escapes most of its error.
        return step_time + (measured - predicted) * min(1.0, compute / predicted)

    def _prediction(self, strategy: Strategy, workers: int, batch: int) -> Prediction | None:
        if self._spec is None or not CostModel.of(strategy).is_analytical:
            return None
        if strategy.needs_dense_gradients and self._spec.workload.sparse_gradient_modules:
            return None
        try:
            prediction = predict(replace(self._spec, strategy=strategy, ranks=workers, batch=batch))
        except ConfigurationError:
            return None
        if not prediction.max_bytes_sent:  # a planner has left all but one worker idle, which is `single`
            return None
        return prediction if prediction.fits else None

    def fastest_variant(self, family: Family, workers: int, batch: int, min_gain: float) -> Strategy:
        """Tune the `timing_options` one at a time. A value replaces the default only if it gains `min_gain` times."""
        best = family.start
        for option, values in family.timing_options.items():
            variants = [with_values(best, {option: value}) for value in values]
            for variant in filter(None, variants):
                if min_gain * self(variant, workers, batch) < self(best, workers, batch):
                    best = variant
        return best

    def searched_layouts(self, workers: int, batch: int) -> list[Family]:
        """Return the exact layouts that the layout search proposes for this job."""
        if self._spec is None:
            return []
        spec = replace(self._spec, ranks=workers, batch=batch, strategy=Single(), framework=None)
        return [Family.of(layout, {}, is_required=False) for layout in fastest_layouts(spec, _NUM_MESHES)]
