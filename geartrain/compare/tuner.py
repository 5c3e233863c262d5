"""The search for a learning rate, and for the settings around it.

It is hill climbing: the best setting so far is compared with half and twice its learning rate, and with its other
neighbors, until it beats them all. A challenger stops at the time in which the best one reached the target, which is
the adaptive capping of Hutter and others, 2009, ParamILS.

`tune_learning_rate` and `tune` take a function that trains. `search/race.py` climbs with trainings that can pause, and
`compare/rounds.py` extends the user's own grid by the same steps. `compare/trials/` climbs in those rounds.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import Field, dataclass, replace
from typing import Any, ClassVar, Generic, Protocol, TypeVar

from geartrain.common.errors import RunError
from geartrain.compare.parallel_map import parallel_map, usable_processes
from geartrain.trainer.loop.early_stopping import StoppingTargets

MAX_LR_FACTOR = 4096
"""How far the learning rate may move from the task's, in either direction."""

_EXPECTED_LEADERS = 2
"""The estimate of the duration assumes that this many settings are compared with all their neighbors."""


class Tunable(Protocol):
    """A frozen dataclass with the field `lr_scale`, a multiple of the task's learning rate."""

    __dataclass_fields__: ClassVar[dict[str, Field[Any]]]

    @property
    def lr_scale(self) -> float: ...


_Setting = TypeVar("_Setting", bound=Tunable)


@dataclass(frozen=True, kw_only=True)
class TuningScore:
    """The outcome of a training. The time decides, and then the loss.

    Attributes:
        time_to_target: In seconds or in steps. None if there is no target, or if the training missed it.
        loss: The quality that it reached, negated if higher is better. Infinity or NaN means that it failed.
    """

    time_to_target: float | None = None
    loss: float

    @property
    def has_failed(self) -> bool:
        """Whether the training diverged, or could not run."""
        return not math.isfinite(self.loss)


FAILED = TuningScore(loss=math.inf)


@dataclass(frozen=True)
class TuningResult(Generic[_Setting]):
    """The best setting, and the scores of all settings in the order in which they trained."""

    best: _Setting
    scores: Mapping[_Setting, TuningScore]


@dataclass(frozen=True)
class _LearningRate:
    lr_scale: float


def tune_learning_rate(
    train: Callable[[float, float], TuningScore],
    starts: Iterable[float] = (1.0,),
    *,
    confirm: Callable[[float], bool] = lambda lr_scale: True,
    processes: int = 1,
    report: Callable[[str], None] | None = None,
) -> float:
    """Return the best multiple of a learning rate. This is `tune` for a function `train(lr_scale, time_limit)`."""
    settings = [_LearningRate(lr_scale) for lr_scale in starts]
    result = tune(
        lambda setting, limit: train(setting.lr_scale, limit),
        settings,
        confirm=lambda setting: confirm(setting.lr_scale),
        processes=processes,
        report=report,
    )
    return result.best.lr_scale


def tune(
    train: Callable[[_Setting, float], TuningScore],
    starts: Iterable[_Setting],
    neighbors: Callable[[_Setting], Iterable[_Setting]] | None = None,
    *,
    confirm: Callable[[_Setting], bool] = lambda setting: True,
    min_gain: float = 1.0,
    processes: int = 1,
    report: Callable[[str], None] | None = None,
) -> TuningResult[_Setting]:
    """Find a setting that beats half and twice its learning rate, and all its `neighbors`.

    If every training fails, the best setting has the lowest learning rate, and its score `has_failed`.

    Args:
        train: Called as `train(setting, time_limit)`. The limit is the time to the target that it must beat, or
            infinity. A training that gets there has lost, and may stop. A setting may train more than once.
        starts: The settings that train first, at least one.
        neighbors: Returns the settings next to one, such as other batch sizes, the most promising first.
        confirm: Checks the winner, for example on other seeds, since the best setting of one is often barely stable.
            If it returns False, the search continues without that setting, from half its learning rate.
        min_gain: How many times as fast as the leader a challenger must reach the target. A value above 1 keeps the
            search from following noise.
        processes: The number of challengers that train at once, which does not change the result. With several, `train`
            runs in forks, so only what it saves to disk remains.
        report: Receives an estimate of the duration once the `starts` have trained, unless they took under a second.

    Raises:
        RunError: If the results still improve at `MAX_LR_FACTOR`.
    """
    rejected: list[_Setting] = []
    while True:
        race = _Race(train, min_gain, usable_processes(processes), report)
        result = climb(race.start(starts, rejected), race.challenge, neighbors)
        if confirm(result.best) or result.scores[result.best].has_failed:
            break
        rejected.append(result.best)
        starts = other_learning_rates(result.best)[-1:]
    if len(other_learning_rates(result.best)) < 2 and not result.scores[result.best].has_failed:
        raise RunError(
            f"training still improves at {result.best.lr_scale:g} times the learning rate; "
            "change the task's learning rate"
        )
    return result


class _Race(Generic[_Setting]):
    """Trains the settings of `tune`, each for as long as it can still beat the leader."""

    def __init__(
        self,
        train: Callable[[_Setting, float], TuningScore],
        min_gain: float,
        processes: int,
        report: Callable[[str], None] | None,
    ) -> None:
        self._train = train
        self._min_gain = min_gain
        self._processes = processes
        self._report = report
        self._scores: dict[_Setting, TuningScore] = {}
        self._time_limit = math.inf
        self._seconds_per_training = 0.0

    def start(self, settings: Iterable[_Setting], rejected: Sequence[_Setting]) -> Mapping[_Setting, TuningScore]:
        """Train the first settings one by one, since there is no time limit yet. Return their scores."""
        start_time = time.monotonic()
        self._scores = dict.fromkeys(rejected, FAILED)
        entries = [setting for setting in dict.fromkeys(settings) if setting not in rejected]
        for setting in entries:
            self._add(setting, self._train(setting, self._time_limit))
        self._seconds_per_training = (time.monotonic() - start_time) / max(1, len(entries))
        return self._scores

    def challenge(self, leader: _Setting, challengers: Sequence[_Setting]) -> Mapping[_Setting, TuningScore]:
        """Train one challenger in each process, since the others are not needed if one wins. Return all scores."""
        if self._report is not None and self._seconds_per_training >= 1:
            rounds = _EXPECTED_LEADERS * math.ceil(len(challengers) / self._processes)
            self._report(f"Tuning will take about {format_duration(rounds * self._seconds_per_training)} more.")
            self._report = None
        entries = challengers[: self._processes]
        scores = parallel_map(lambda setting: self._train(setting, self._time_limit), entries, self._processes)
        for setting, score in zip(entries, scores, strict=True):
            self._add(setting, score)
            if ranking(self._scores)[0] != leader:
                break  # One process would not have trained the rest, and must find the same setting.
        return self._scores

    def _add(self, setting: _Setting, score: TuningScore) -> None:
        if score.time_to_target is not None and not score.has_failed:
            if score.time_to_target <= self._time_limit:
                self._time_limit = score.time_to_target / self._min_gain
            else:
                score = TuningScore(loss=score.loss)
        self._scores[setting] = score


def climb(
    scores: Mapping[_Setting, TuningScore],
    challenge: Callable[[_Setting, Sequence[_Setting]], Mapping[_Setting, TuningScore]],
    neighbors: Callable[[_Setting], Iterable[_Setting]] | None = None,
) -> TuningResult[_Setting]:
    """Challenge the best of `scores` with its untried neighbors, and then the new best, until none is left.

    Args:
        challenge: Called with the leader and its untried neighbors. It trains any of them, and returns their scores.
            Returning none ends the search.
        neighbors: See `tune`.
    """
    known = dict(scores)
    while True:
        leader = ranking(known)[0]
        nearby = other_learning_rates(leader)
        if neighbors is not None:
            nearby.extend(neighbors(leader))
        untried = [setting for setting in dict.fromkeys(nearby) if setting not in known]
        new_scores = challenge(leader, untried) if untried else {}
        if not new_scores:
            return TuningResult(leader, known)
        known.update(new_scores)


def ranking(scores: Mapping[_Setting, TuningScore]) -> list[_Setting]:
    """Return the settings, the best first. In a tie, as when all have diverged, the lowest learning rate leads."""

    def cost(setting: _Setting) -> tuple[float, float, float]:
        score = scores[setting]
        if score.has_failed:
            return math.inf, math.inf, setting.lr_scale
        if score.time_to_target is None:
            return math.inf, score.loss, setting.lr_scale
        return score.time_to_target, score.loss, setting.lr_scale

    return sorted(scores, key=cost)


def other_learning_rates(setting: _Setting) -> list[_Setting]:
    """Return `setting` with each of its `next_lr_scales`."""
    return [replace(setting, lr_scale=lr_scale) for lr_scale in next_lr_scales(setting.lr_scale)]


def next_lr_scales(lr_scale: float) -> list[float]:
    """Return twice and half this scale, as far as `MAX_LR_FACTOR` allows."""
    scales = []
    if 2 * lr_scale <= MAX_LR_FACTOR:
        scales.append(2 * lr_scale)
    if lr_scale / 2 >= 1 / MAX_LR_FACTOR:
        scales.append(lr_scale / 2)
    return scales


def step_limit(steps: float, max_steps: int, targets: StoppingTargets | None, steps_per_period: int) -> int:
    """Round `steps` up to a periodic evaluation, so that a limit does not change where the target is found."""
    assert targets is not None, "a race evaluates"
    limit = max(1, math.ceil(min(steps, max_steps)))
    while limit < max_steps and not targets.evaluates_after(limit, steps_per_period):
        limit += 1
    return limit


def format_duration(seconds: float) -> str:
    """Format an estimated duration coarsely, since it is rough."""
    if seconds < 100:
        return f"{max(10, round(seconds, -1)):.0f} s"
    if seconds < 7200:
        return f"{seconds / 60:.0f} min"
    return f"{seconds / 3600:.0f} h"
