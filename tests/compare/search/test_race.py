"""The race on made-up learning curves, whose best candidate is known."""

import math
from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from geartrain.common.errors import ConfigurationError
from geartrain.compare.search.budget import Budget
from geartrain.compare.search.candidate import Candidate, Curve, Evaluation, QualityMetric
from geartrain.compare.search.race import best_of, race, refine
from geartrain.strategies import parse

DDP = parse("ddp")


class MadeUpTrainings:
    """A candidate's quality rises in a straight line, and meets the target of 1 after `steps_needed(candidate)`."""

    quality = QualityMetric("accuracy", 1, 0.0, is_loss=False)
    max_steps = 10_000

    def __init__(self, steps_needed, step_time=lambda candidate: 1.0):
        self.steps_needed = steps_needed
        self.step_time = step_time
        self.budget = Budget(1000, None)
        self.curves = {}

    def train(self, steps):
        for candidate, count in steps.items():
            curve = self.curves.get(candidate, Curve())
            count = min(math.ceil(count), self.max_steps)
            if curve.has_ended or curve.steps >= count:
                continue
            needed = self.steps_needed(candidate)
            if needed is None:
                self.curves[candidate] = Curve(steps=count, error="NaN", diverged=True)
                continue
            seconds = self.step_time(candidate)
            point = Evaluation(count, count * seconds, count / needed)
            curve = Curve(steps=count, step_time=seconds, evaluations=(*curve.evaluations, point))
            if count >= needed:
                curve = replace(curve, steps_to_target=needed, time_to_target=needed * seconds)
            self.curves[candidate] = curve

    def work(self, candidate, steps):
        return steps

    def drop(self, candidate):
        return


def candidate(batch=1, lr_scale=1.0):
    return Candidate(strategy=DDP, workers=1, batch=batch, lr_scale=lr_scale)


@settings(max_examples=50, deadline=None)
@given(st.lists(st.tuples(st.integers(50, 500), st.floats(0.1, 10)), min_size=1, max_size=20))
def test_the_shortest_time_wins_and_not_the_fewest_steps(settings_by_batch):
    trainings = MadeUpTrainings(
        lambda each: settings_by_batch[each.batch][0], lambda each: settings_by_batch[each.batch][1]
    )
    entries = {candidate(batch): seconds for batch, (_, seconds) in enumerate(settings_by_batch)}
    times = [steps * seconds for steps, seconds in settings_by_batch]
    race(trainings, entries, min(times) / 3, math.inf)
    assert trainings.curves[best_of(trainings, entries)].time_to_target == pytest.approx(min(times))


def test_a_race_costs_a_fraction_of_training_everything():
    trainings = MadeUpTrainings(lambda each: 100 + 10 * each.batch)
    race(trainings, {candidate(batch): 1.0 for batch in range(20)}, 100 / 3, math.inf)
    in_full = sum(100 + 10 * batch for batch in range(20))
    assert sum(curve.steps for curve in trainings.curves.values()) < 0.35 * in_full


def test_a_candidate_whose_steps_are_faster_than_expected_gets_its_whole_time():
    trainings = MadeUpTrainings(lambda each: 100 if each.batch else 400, lambda each: 1.0 if each.batch else 0.1)
    entries = {candidate(batch): 1.0 for batch in range(6)}
    race(trainings, entries, 30, math.inf)
    assert best_of(trainings, entries) == candidate(0)


@pytest.mark.parametrize("best_scale", [1 / 16, 1, 8])
def test_climbing_finds_the_best_learning_rate_also_from_one_that_diverges(best_scale):
    def steps_needed(each):
        return None if each.lr_scale > 2 * best_scale else 100 * (1 + abs(math.log2(each.lr_scale / best_scale)))

    trainings = MadeUpTrainings(steps_needed)
    trainings.train({candidate(): 1000})
    trainings.budget.training = 0  # no budget is left
    assert refine(trainings, candidate(), 1000).lr_scale == best_scale
    assert {best_scale / 2, best_scale * 2} <= {each.lr_scale for each in trainings.curves}


def test_a_duration_is_converted_to_work_at_the_speed_so_far():
    budget = Budget("2 min", None)
    budget.spend(work=10, seconds=30)
    assert budget.remaining() == pytest.approx(30)
    assert budget.remaining(share=0.5) == pytest.approx(10)


@pytest.mark.parametrize("limit", [0, -1, "soon", "0 s", math.nan, math.inf, True, None])
def test_invalid_budgets_are_refused(limit):
    with pytest.raises(ConfigurationError, match="budget"):
        Budget(limit, None)
