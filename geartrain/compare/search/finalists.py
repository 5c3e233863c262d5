"""The stages of the race: tune exact training, shortlist the other strategies, race them, and refine the leaders."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace

from geartrain.auto.layout_search.base import LayoutSearch
from geartrain.compare.search.candidate import Candidate
from geartrain.compare.search.exact import MIN_GAIN, ExactTraining, TimeEstimate
from geartrain.compare.search.race import RaceEntries, affordable, best_of, race, refine, scores_of
from geartrain.compare.search.shortlist import shortlist, suits_length
from geartrain.compare.search.space import Family, StepPredictor
from geartrain.compare.search.trainings import Trainings
from geartrain.compare.tuner import other_learning_rates, ranking
from geartrain.strategies.data_parallel.ddp import DDP
from geartrain.strategies.data_parallel.single import Single

_NUM_FINALISTS = 3

_MARGIN = 1.25
"""A candidate within this factor of the best may win on other seeds, so it may finish."""

_FIRST_RACE_SHARE = 0.75
"""The part of the budget after which no more strategies enter. The rest refines the leaders."""


@dataclass(frozen=True, kw_only=True)
class Finalists:
    """What the confirmation compares.

    Attributes:
        raced: The fastest of the race.
        ddp, one_worker: Each with its best batch size and learning rate.
        layout: The fastest exact strategy, or None unless it is clearly faster than both of these.
        num_shortlisted: The inexact candidates whose steps promised a gain.
        num_skipped: Those of them for which the budget did not suffice.
        skipped_batches: See `ExactTraining`.
    """

    raced: Sequence[TimeEstimate]
    ddp: TimeEstimate
    layout: TimeEstimate | None
    one_worker: TimeEstimate
    num_shortlisted: int
    num_skipped: int
    skipped_batches: Sequence[int]

    @property
    def all(self) -> list[TimeEstimate]:
        """The finalists and their exact baselines."""
        estimates = filter(None, [self.one_worker, self.ddp, self.layout, *self.raced])
        return list({estimate.candidate: estimate for estimate in estimates}.values())

    @property
    def batches(self) -> set[int]:
        """Their batch sizes."""
        return {estimate.candidate.batch for estimate in self.all}


def find_finalists(
    trainings: Trainings,
    exact: ExactTraining,
    families: Sequence[Family],
    predict: StepPredictor,
    *,
    adds_layouts: bool,
) -> Finalists:
    """Race the `families` against tuned exact training. With `adds_layouts`, registered layouts take part too."""
    ddp = exact.best_estimate(DDP(), exact.worker_counts)
    one_worker = exact.best_estimate(Single(), [1])
    # On slow links, ddp is fastest with a large batch that wastes samples. That must not enlarge the budget.
    trainings.budget.training = min(trainings.budget.training, trainings.work(ddp.candidate, ddp.steps))
    for candidate, curve in trainings.curves.items():
        if candidate.is_timed and candidate.strategy == DDP() and not curve.error:
            predict.calibrate(candidate, curve.compute)

    batches = [ddp.candidate.batch, one_worker.candidate.batch]
    # Searches for per-layer plans take seconds for each prediction, and are for models that do not fit otherwise.
    ddp_fits = math.isfinite(ddp.seconds)
    layouts = [each for each in families if each.is_required or not (ddp_fits and isinstance(each.start, LayoutSearch))]
    if adds_layouts:
        for workers in exact.worker_counts:
            for batch in dict.fromkeys(batches):
                layouts += predict.searched_layouts(workers, batch)
    layout = exact.best_layout(layouts, predict, batches)
    # A planner may leave all workers but one idle, and would then tie with one worker under another name.
    if layout is not None and not MIN_GAIN * layout.seconds < min(ddp.seconds, one_worker.seconds):
        layout = None

    baseline = min(filter(None, [one_worker, ddp, layout]), key=lambda estimate: estimate.seconds)
    if math.isinf(baseline.seconds):  # nothing exact fits in memory
        baseline = replace(baseline, step_time=_longest_step(trainings))
    listed = shortlist(families, exact, predict, baseline)
    listed = [estimate for estimate in listed if estimate.candidate not in trainings.curves]
    raced, num_entries = _race_shortlist(trainings, exact, families, predict, listed, _MARGIN * baseline.seconds)
    return Finalists(
        raced=raced,
        ddp=ddp,
        layout=layout,
        one_worker=one_worker,
        num_shortlisted=len(listed),
        num_skipped=len(listed) - num_entries,
        skipped_batches=sorted(exact.skipped_batches),
    )


def _longest_step(trainings: Trainings) -> float:
    times = [curve.step_time for curve in trainings.curves.values() if curve.step_time]
    return max(times)


def _race_shortlist(
    trainings: Trainings,
    exact: ExactTraining,
    families: Sequence[Family],
    predict: StepPredictor,
    listed: Sequence[TimeEstimate],
    limit: float,
) -> tuple[list[TimeEstimate], int]:
    """Return the fastest few that reach the target within `limit` seconds, and the number that the budget let start."""
    if not listed:
        return [], 0
    horizon = min(limit, *(estimate.seconds for estimate in listed))
    entries: RaceEntries = {estimate.candidate: estimate.step_time for estimate in listed}
    # Tuning exact training may have used up the budget, and a search in which nothing races has no answer.
    num_entries = max(_NUM_FINALISTS, len(affordable(trainings, entries, horizon, _FIRST_RACE_SHARE)))
    entries = dict(list(entries.items())[:num_entries])
    earlier = set(trainings.curves)
    race(trainings, entries, horizon / 3, limit, _MARGIN)

    # Those that lasted longest lead, even if none has reached the target: they may only lack the right learning rate.
    leaders = ranking(scores_of(trainings, entries))[:_NUM_FINALISTS]
    leader = best_of(trainings, leaders)
    horizon = min(limit, trainings.curves[leader].time_to_target or math.inf)
    challengers: dict[Candidate, float] = {}
    for candidate in leaders:
        step_time = trainings.curves[candidate].step_time or entries[candidate]
        challengers |= dict.fromkeys(other_learning_rates(candidate), step_time)
        if candidate == leader:
            challengers |= dict.fromkeys(_refinements(candidate, exact, families), step_time)
    field = {leader: entries[leader], **affordable(trainings, challengers, horizon, 1.0)}
    race(trainings, field, horizon / 2, limit, _MARGIN)

    def neighbors(candidate: Candidate) -> RaceEntries:
        return _neighbors(candidate, trainings, exact, families, predict)

    leader = best_of(trainings, field)
    if trainings.curves[leader].time_to_target is not None:
        refine(trainings, leader, limit, neighbors=neighbors, margin=_MARGIN)
    return _fastest(trainings, [candidate for candidate in trainings.curves if candidate not in earlier]), len(entries)


def _neighbors(
    leader: Candidate, trainings: Trainings, exact: ExactTraining, families: Sequence[Family], predict: StepPredictor
) -> RaceEntries:
    """Return the leader with the next batch sizes and option values, if they might be faster."""
    curve = trainings.curves[leader]
    assert curve.step_time and curve.steps_to_target and curve.time_to_target, "the leader has reached the target"
    others = []
    for family in families:
        if type(family.start) is type(leader.strategy):
            others += [replace(leader, strategy=strategy) for strategy in family.neighbors(leader.strategy)]
    batches = sorted(exact.tuned)
    position = batches.index(leader.batch)
    for batch in batches[max(0, position - 1) : position + 2]:
        scale = leader.lr_scale * exact.tuned[batch].lr_scale / exact.tuned[leader.batch].lr_scale
        others.append(replace(leader, batch=batch, lr_scale=scale))

    # The best case is that it learns like exact training, or like the leader if that does better.
    learning = min(1.0, curve.steps_to_target / exact.steps(leader.batch))
    estimates = []
    for other in others:
        step_time = curve.step_time
        if predict.can_predict(leader.strategy):
            predicted = predict(other.strategy, other.workers, other.batch)
            step_time *= predicted / predict(leader.strategy, leader.workers, leader.batch)
        steps = exact.steps(other.batch)
        estimate = TimeEstimate(other, learning * steps, step_time)
        if estimate.seconds <= curve.time_to_target and suits_length(other.strategy, steps):
            estimates.append(estimate)
    entries = {}
    for estimate in sorted(estimates, key=lambda estimate: estimate.seconds):
        if estimate.candidate.strategy.effect != "exact":
            entries[estimate.candidate] = estimate.step_time
    return entries | dict.fromkeys(_refinements(leader, exact, families), curve.step_time)


def _refinements(leader: Candidate, exact: ExactTraining, families: Sequence[Family]) -> list[Candidate]:
    candidates = []
    for family in families:
        for strategy in family.refinements(leader.strategy, exact.steps(leader.batch)):
            candidates.append(replace(leader, strategy=strategy))
    return candidates


def _fastest(trainings: Trainings, candidates: Sequence[Candidate]) -> list[TimeEstimate]:
    """Return the best few that have reached the target, unless they are far behind."""
    finished = []
    for candidate in candidates:
        curve = trainings.curves[candidate]
        if curve.steps_to_target and curve.time_to_target:
            finished.append(
                TimeEstimate(candidate, curve.steps_to_target, curve.time_to_target / curve.steps_to_target)
            )
    finished.sort(key=lambda estimate: estimate.seconds)
    return [estimate for estimate in finished[:_NUM_FINALISTS] if estimate.seconds <= _MARGIN * finished[0].seconds]
