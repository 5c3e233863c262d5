"""Chooses the inexact candidates that race, from their predicted step times and the steps of exact training."""

from __future__ import annotations

import math
import operator
from collections.abc import Sequence
from dataclasses import replace

from geartrain.compare.search.exact import MIN_GAIN, ExactTraining, TimeEstimate
from geartrain.compare.search.space import Family, StepPredictor
from geartrain.core.strategy import Strategy

MAX_ENTRIES = 24

HARSHEST_VALUE_FACTOR = 1.5
"""How many times the steps the last value of an option is expected to need, against its first. A rough prior, from
local SGD on a CNN; the race finds out."""

_UNTUNED_FACTOR = 2
"""The same for a strategy without a search space, whose defaults were not chosen for this job."""

_VARIETY_FACTOR = 1.1
"""Each further variant of one strategy ranks as if it were so much slower, which lets other strategies in."""

_MAX_SLOWDOWN = 3
"""A candidate that is expected to take this many times as long as the best does not race."""

_NEAR = 1.25

_MIN_PERIODS = 5
"""A period must fit this many times into the steps of exact training."""

_EFFECTS_THAT_MAY_SAVE_STEPS = ("asynchronous", "rescaled")
"""These update more often, or further. All others approximate exact training, and so need shorter steps to win."""


def shortlist(
    families: Sequence[Family], exact: ExactTraining, predict: StepPredictor, baseline: TimeEstimate
) -> list[TimeEstimate]:
    """Return the entries of the race, the most promising first.

    Args:
        baseline: The fastest exact way to train, which may be one worker.
    """
    priorities: list[tuple[float, TimeEstimate]] = []
    for family in families:
        variants = sorted(_variants_that_may_win(family, exact, predict, baseline), key=lambda each: each.seconds)
        priorities += [(variant.seconds * _VARIETY_FACTOR**place, variant) for place, variant in enumerate(variants)]
    best = min([baseline, *(estimate for _, estimate in priorities)], key=lambda estimate: estimate.seconds)
    for family in families:
        if family.is_required and not predict.can_predict(family.start):
            priorities += [(best.seconds, estimate) for estimate in _unpredicted_entries(family, exact, best)]
    priorities.sort(key=lambda entry: entry[0])
    return [estimate for priority, estimate in priorities[:MAX_ENTRIES] if priority <= _MAX_SLOWDOWN * best.seconds]


def _variants_that_may_win(
    family: Family, exact: ExactTraining, predict: StepPredictor, baseline: TimeEstimate
) -> list[TimeEstimate]:
    """Return the inexact variants that are faster than all milder ones, with the steps that are expected of them."""
    optimistic = {}
    for positions, variant in family.variants().items():
        found = None if variant.effect == "exact" else best_setting(variant, exact, predict)
        if found is not None:
            optimistic[positions] = found
    estimates = []
    for positions, found in optimistic.items():
        baseline_times = []
        if found.candidate.strategy.effect not in _EFFECTS_THAT_MAY_SAVE_STEPS:
            baseline_times.append(baseline.seconds)
        for other, estimate in optimistic.items():
            if other != positions and all(map(operator.le, other, positions)):
                baseline_times.append(estimate.seconds)
        if MIN_GAIN * found.seconds < min(baseline_times, default=math.inf):
            estimates.append(replace(found, steps=found.steps * _step_factor(family, positions)))
    return estimates


def _step_factor(family: Family, positions: Sequence[int]) -> float:
    if not family.is_required:
        return _UNTUNED_FACTOR
    harshness = 0.0
    for position, values in zip(positions, family.learning_options.values(), strict=True):
        harshness += position / max(1, len(values) - 1)
    return math.pow(HARSHEST_VALUE_FACTOR, harshness)


def best_setting(strategy: Strategy, exact: ExactTraining, predict: StepPredictor) -> TimeEstimate | None:
    """Return `strategy` with the workers and the batch size that promise a short time, or None if none suits.

    Of about equal ones it takes the largest batch, with which the workers' gradients and models differ least.
    """
    estimates = []
    for workers in exact.worker_counts:
        for batch in sorted(exact.tuned):
            if not suits_length(strategy, exact.steps(batch)):
                continue
            step_time = predict(strategy, workers, batch)
            if math.isfinite(step_time):
                estimates.append(TimeEstimate(exact.candidate(strategy, workers, batch), exact.steps(batch), step_time))
    shortest = min((estimate.seconds for estimate in estimates), default=0.0)
    near = [estimate for estimate in estimates if estimate.seconds <= _NEAR * shortest]
    return max(near, key=lambda estimate: (estimate.candidate.batch, -estimate.seconds), default=None)


def suits_length(strategy: Strategy, steps: float) -> bool:
    """Return whether a training of this many steps has enough of the strategy's periods."""
    return strategy.steps_per_period == 1 or _MIN_PERIODS * strategy.steps_per_period <= steps


def _unpredicted_entries(family: Family, exact: ExactTraining, best: TimeEstimate) -> list[TimeEstimate]:
    """Return the strategy's defaults and the middle of its search space. Their first stretch measures their steps."""
    middle = family.variant([len(values) // 2 for values in family.learning_options.values()])
    batch = best.candidate.batch
    entries = []
    for strategy in dict.fromkeys(filter(None, [family.start, middle])):
        if suits_length(strategy, exact.steps(batch)):
            candidate = exact.candidate(strategy, max(exact.worker_counts), batch)
            entries.append(TimeEstimate(candidate, exact.steps(batch), best.step_time))
    return entries
