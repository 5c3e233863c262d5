"""Successive halving with equal time for all candidates, and the tuner's hill climbing on top of it.

Source: Jamieson and Talwalkar, 2016, arXiv 1502.07943, for the halving.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping, Sequence

from geartrain.compare.search.candidate import Candidate, Curve
from geartrain.compare.search.trainings import Trainings
from geartrain.compare.tuner import FAILED, TuningScore, climb, other_learning_rates, ranking

RaceEntries = Mapping[Candidate, float]
"""Candidates with the expected seconds of a step, which turn a deadline into steps until a step has been measured."""

_DEADLINE_GROWTH = 1.75
_SURVIVING_SHARE = 0.4
_MIN_SURVIVORS = 2

_MIN_STRETCH = 1.3
"""A deadline that is within this factor of the last one is skipped, because saving and resuming have a cost too."""

_WORK_PER_ENTRY = 0.55
"""The part of a whole training that an entry gets on average, for deciding how many the budget allows."""

_SHORTFALL = 0.9
"""A candidate whose steps were so much faster than expected that it used less of its time gets the rest at once."""


def race(trainings: Trainings, entries: RaceEntries, deadline: float, limit: float, margin: float = 1.0) -> None:
    """Train all entries until `deadline`, drop all but the best, and continue these until a later one, and so on.

    An entry that has trained before keeps its curve, and costs nothing as far as that reaches.

    Args:
        deadline: The first one, in seconds.
        limit: The last one.
        margin: Once an entry has reached the target, the others stop at this multiple of its time.
    """
    alive = list(entries)
    while alive:
        limit = min(limit, margin * _best_time(trainings, entries))
        if deadline * _MIN_STRETCH > limit:
            deadline = limit
        _train_until(trainings, {candidate: entries[candidate] for candidate in alive}, deadline)
        if deadline >= min(limit, margin * _best_time(trainings, entries)):
            return

        ranked = ranking(scores_of(trainings, alive, deadline))
        count = max(_MIN_SURVIVORS, math.ceil(_SURVIVING_SHARE * len(ranked)))
        if trainings.budget.remaining() <= 0:
            count = 1
        for candidate in ranked[count:]:
            trainings.drop(candidate)
        alive = ranked[:count]
        if not any(_can_continue(trainings, candidate) for candidate in alive):
            return
        deadline *= _DEADLINE_GROWTH


def refine(
    trainings: Trainings,
    start: Candidate,
    limit: float,
    *,
    neighbors: Callable[[Candidate], RaceEntries] = lambda leader: {},
    margin: float = 1.0,
) -> Candidate:
    """Race the leader against its untried neighbors until it wins, and return it.

    Half and twice its learning rate race at any cost, so that it never ends at the edge of those that were tried.

    Args:
        start: The first leader, which has trained.
        limit, margin: See `race`.
        neighbors: Returns further challengers, which race as far as the budget allows.
    """

    def challenge(leader: Candidate, nearby: Sequence[Candidate]) -> dict[Candidate, TuningScore]:
        curve = trainings.curves[leader]
        step_time = curve.step_time or 1.0
        horizon = min(limit, curve.time_to_target or math.inf)
        step_times = neighbors(leader)
        untried = {each: step_times.get(each, step_time) for each in nearby if each not in trainings.curves}
        challengers = {each: step_time for each in other_learning_rates(leader) if each in untried}
        challengers.update(affordable(trainings, untried, horizon, 1.0))
        if not challengers:
            return {}
        first_deadline = horizon / 2 if len(challengers) > 1 else horizon  # a single one would survive anyway
        entries = {leader: step_time, **challengers}
        race(trainings, entries, first_deadline, limit, margin)
        return scores_of(trainings, entries)

    return climb(scores_of(trainings, [start]), challenge, neighbors).best


def affordable(trainings: Trainings, entries: RaceEntries, horizon: float, share: float) -> RaceEntries:
    """Return the first entries that fit into this share of the budget, if the winner needs `horizon` seconds."""
    remaining = trainings.budget.remaining(share)
    kept = {}
    for candidate, step_time in entries.items():
        steps = min(horizon / step_time, trainings.max_steps)
        remaining -= trainings.work(candidate, _WORK_PER_ENTRY * steps)
        if remaining < 0:
            break
        kept[candidate] = step_time
    return kept


def best_of(trainings: Trainings, candidates: Iterable[Candidate]) -> Candidate:
    """Return the candidate that has reached the target first, or else the best quality."""
    return ranking(scores_of(trainings, candidates))[0]


def scores_of(
    trainings: Trainings, candidates: Iterable[Candidate], deadline: float = math.inf
) -> dict[Candidate, TuningScore]:
    """Return how far each candidate had come after `deadline` seconds."""
    scores = {}
    for candidate in candidates:
        curve = trainings.curves[candidate]
        loss = -trainings.quality.sign * curve.best_value(trainings.quality, deadline)
        if curve.error:
            scores[candidate] = FAILED
        elif curve.time_to_target is not None and curve.time_to_target <= deadline:
            scores[candidate] = TuningScore(time_to_target=curve.time_to_target, loss=loss)
        else:
            scores[candidate] = TuningScore(loss=loss)
    return scores


def _train_until(trainings: Trainings, entries: RaceEntries, deadline: float) -> None:
    def steps_until_deadline(candidate: Candidate) -> float:
        measured = trainings.curves.get(candidate, Curve()).step_time
        return deadline / (measured or entries[candidate])

    trainings.train({candidate: steps_until_deadline(candidate) for candidate in entries})
    behind = {}
    for candidate in entries:
        steps = steps_until_deadline(candidate)
        if trainings.curves[candidate].steps < _SHORTFALL * steps:
            behind[candidate] = steps
    trainings.train(behind)


def _best_time(trainings: Trainings, candidates: Iterable[Candidate]) -> float:
    times = [trainings.curves.get(candidate, Curve()).time_to_target for candidate in candidates]
    return min((time for time in times if time is not None), default=math.inf)


def _can_continue(trainings: Trainings, candidate: Candidate) -> bool:
    curve = trainings.curves[candidate]
    return not curve.has_ended and curve.steps < trainings.max_steps
