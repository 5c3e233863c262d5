"""Tunes exact training, which all exact strategies share: the learning rate and the steps for each batch size.

One untimed worker trains it, which costs a fraction of a simulated cluster. The time of an exact strategy is then
these steps times its own step time.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace

from geartrain.common.errors import RunError
from geartrain.common.number_format import format_metric
from geartrain.common.options import Option
from geartrain.compare.search.candidate import Candidate
from geartrain.compare.search.race import affordable, best_of, race, refine
from geartrain.compare.search.space import Family, StepPredictor
from geartrain.compare.search.trainings import Trainings
from geartrain.core.strategy import Strategy
from geartrain.strategies.data_parallel.ddp import DDP
from geartrain.strategies.data_parallel.single import Single

MIN_GAIN = 1.05
"""A smaller gain does not justify another batch size, option or strategy."""

_EXPECTED_SHARE_OF_LIMIT = 0.75
"""The steps that a further batch size is expected to need, as a part of those with which it would be of no use."""

MAX_BATCH_DOUBLINGS = 3
_BUDGET_SHARE = 0.4
_NUM_LAYOUTS_TO_TIME = 2


@dataclass(frozen=True)
class TimeEstimate:
    """A candidate, with the steps to the target and the seconds of one step that are expected of it."""

    candidate: Candidate
    steps: float
    step_time: float

    @property
    def seconds(self) -> float:
        """The expected time to the target."""
        return self.steps * self.step_time


class ExactTraining:
    """Exact training, tuned for each of several batch sizes.

    Args:
        learner: The untimed candidate that stands for all exact ones, with the job's own batch size.
        worker_counts: The numbers of workers to choose from.

    Attributes:
        tuned: For each batch size that reaches the target, the `learner` with its best learning rate.
        skipped_batches: The batch sizes that were next to be tried when the budget did not suffice.
    """

    def __init__(self, trainings: Trainings, learner: Candidate, worker_counts: Sequence[int]) -> None:
        self._trainings = trainings
        self._learner = learner
        self.worker_counts = worker_counts
        self.tuned: dict[int, Candidate] = {}
        self.skipped_batches: list[int] = []

    def steps(self, batch: int) -> float:
        """Return the steps to the target with one of the `tuned` batch sizes."""
        steps = self._trainings.curves[self.tuned[batch]].steps_to_target
        assert steps is not None, "a tuned batch size has reached the target"
        return steps

    def candidate(self, strategy: Strategy, workers: int, batch: int) -> Candidate:
        """Return `strategy` with the learning rate that is best for exact training."""
        return Candidate(strategy=strategy, workers=workers, batch=batch, lr_scale=self.tuned[batch].lr_scale)

    # --- learning rates and batch sizes -------------------------------------------------------------------------------

    def tune(self, batches: Sequence[int], lr_scales: Sequence[float], max_steps: int) -> None:
        """Tune the learning rate for `batches`, or else double and halve the batch size while that is faster.

        Raises:
            RunError: If the task fails, or if no batch size reaches the target in `max_steps`.
        """
        leaders = []
        for batch in sorted(batches or [self._learner.batch], reverse=True):
            if self.tuned:
                self._tune_next_batch(batch, min(self.tuned), max_steps / 8, max_steps)
            else:
                leaders.append(self._tune_first_batch(batch, lr_scales or (1.0, 2.0), max_steps))
        if not self.tuned:
            raise self._missed_target_error(best_of(self._trainings, leaders), max_steps)
        if not batches:
            self._change_batch(2)
            self._change_batch(0.5)

    def _change_batch(self, factor: float) -> None:
        """Double the batch while that helps `ddp`, or halve it while that helps one worker, who sends nothing."""
        batch = self._learner.batch
        for _ in range(MAX_BATCH_DOUBLINGS):
            previous = batch
            batch = int(batch * factor)
            if batch < min(self.worker_counts):
                return
            scale = self.tuned[previous].lr_scale
            # With more steps than this, it would be slower than the previous batch size on any network.
            limit = self.steps(previous) * max(1, previous / batch)
            expected = _EXPECTED_SHARE_OF_LIMIT * limit
            self._trainings.expect_steps(batch, expected)
            start = replace(self._learner, batch=batch, lr_scale=scale)
            if not affordable(self._trainings, {start: 1.0}, 3 * limit, _BUDGET_SHARE):
                self.skipped_batches.append(batch)
                return
            self._tune_next_batch(batch, previous, expected, limit)
            if batch not in self.tuned:
                return
            if factor > 1:
                before, after = self._measure(DDP(), max(self.worker_counts), [previous, batch])
            else:
                before, after = self._measure(Single(), 1, [previous, batch])
            if not MIN_GAIN * after.seconds < before.seconds:
                return

    def _tune_first_batch(self, batch: int, scales: Sequence[float], limit: float) -> Candidate:
        """Return the best candidate with this batch size, and add it to `tuned` if it reaches the target."""
        # The early deadline lets the first to arrive stop the others.
        leader = self._race(batch, scales, limit / 8, limit)
        if self._trainings.curves[leader].has_failed:
            return leader
        return self._refine(leader, limit)

    def _tune_next_batch(self, batch: int, previous: int, deadline: float, limit: float) -> None:
        """Race the learning rate of the `previous` batch size against the next one in the direction of the batch.

        The other direction rarely wins, so only `_finalist` tries it. If both miss the target, the batch is given up.
        """
        scale = self.tuned[previous].lr_scale
        next_scale = 2 * scale if batch > previous else scale / 2
        leader = self._race(batch, (scale, next_scale), deadline, limit)
        if self._trainings.curves[leader].diverged or (batch in self.tuned and leader.lr_scale == next_scale):
            self._refine(leader, limit)

    def _race(self, batch: int, scales: Sequence[float], deadline: float, limit: float) -> Candidate:
        entries = {replace(self._learner, batch=batch, lr_scale=scale): 1.0 for scale in scales}
        race(self._trainings, entries, deadline, limit)
        leader = best_of(self._trainings, entries)
        self._note(leader)
        return leader

    def _refine(self, leader: Candidate, limit: float) -> Candidate:
        best = refine(self._trainings, leader, limit)
        self._note(best)
        return best

    def _finalist(self, estimates: Iterable[TimeEstimate]) -> TimeEstimate:
        """Return the fastest of `estimates`, with a learning rate that has beaten both its neighbors."""
        fastest = min(estimates, key=lambda estimate: estimate.seconds)
        batch = fastest.candidate.batch
        best = self._refine(self.tuned[batch], self.steps(batch))
        return TimeEstimate(replace(fastest.candidate, lr_scale=best.lr_scale), self.steps(batch), fastest.step_time)

    def _note(self, leader: Candidate) -> None:
        steps = self._trainings.curves[leader].steps_to_target
        if steps is not None:
            self.tuned[leader.batch] = leader
            self._trainings.expect_steps(leader.batch, steps)
        if steps is not None and len(self.tuned) == 1:
            ddp = Candidate(strategy=DDP(), workers=max(self.worker_counts), batch=leader.batch)
            self._trainings.budget.training = self._trainings.work(ddp, steps)
            self._trainings.duration.training = self._trainings.budget.training
            self._trainings.duration.report()

    def _missed_target_error(self, best: Candidate, max_steps: int) -> RunError:
        curve = self._trainings.curves[best]
        if curve.error:
            return RunError(f"exact training failed with a batch of {best.batch}: {curve.error}")
        quality = self._trainings.quality
        return RunError(
            "exact training did not reach the target in {} steps: its best {} was {}, with lr scale {}\n"
            "  give an easier target, or none; or resume with more {}, if the learning-rate schedule allows them",
            max_steps,
            quality.name,
            format_metric(curve.best_value(quality)),
            f"{best.lr_scale:g}",
            Option("steps"),
        )

    # --- exact strategies ---------------------------------------------------------------------------------------------

    def best_estimate(self, strategy: Strategy, worker_counts: Sequence[int]) -> TimeEstimate:
        """Return an exact strategy with its best batch size and number of workers, by measured step times."""
        estimates = []
        for workers in worker_counts:
            estimates += self._measure(strategy, workers, sorted(self.tuned))
        return self._finalist(estimates)

    def best_layout(
        self, families: Sequence[Family], predict: StepPredictor, batches: Sequence[int]
    ) -> TimeEstimate | None:
        """Return the fastest exact strategy among `families`, or None if none can run.

        Options are tuned for `batches`, by prediction. The best few are then timed, which also shows that they run.
        """
        predicted = []
        for workers in self.worker_counts:
            strategies: list[Strategy] = []
            for batch in dict.fromkeys(batches):
                for family in families:
                    if family.start.effect == "exact" and predict.can_predict(family.start):
                        strategies.append(predict.fastest_variant(family, workers, batch, MIN_GAIN))
            for strategy in dict.fromkeys(strategies):
                for batch in sorted(self.tuned):
                    candidate = self.candidate(strategy, workers, batch)
                    predicted.append(TimeEstimate(candidate, self.steps(batch), predict(strategy, workers, batch)))

        timed: dict[str, TimeEstimate] = {}
        for estimate in sorted(predicted, key=lambda estimate: estimate.seconds):
            strategy = estimate.candidate.strategy
            if math.isinf(estimate.seconds) or len(timed) == _NUM_LAYOUTS_TO_TIME:
                break
            if strategy.name not in timed:
                measured = self._measure(strategy, estimate.candidate.workers, [estimate.candidate.batch])[0]
                if math.isfinite(measured.seconds):
                    timed[strategy.name] = measured
        if not timed:
            return None
        return self._finalist(timed.values())

    def _measure(self, strategy: Strategy, workers: int, batches: Sequence[int]) -> list[TimeEstimate]:
        candidates = [self.candidate(strategy, workers, batch) for batch in batches]
        estimates = []
        for candidate, step_time in zip(candidates, self._trainings.step_times(candidates), strict=True):
            estimates.append(TimeEstimate(candidate, self.steps(candidate.batch), step_time))
        return estimates
