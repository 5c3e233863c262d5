"""The split test of one batch, for a loop that goes on between the trials.

Its loss may read the script's counter, a moving average or a generator of its own. So before a batch fails, all of its
trials are repeated, and what has changed by itself does not count against it. As a last resort, its parts are computed
with a weight for each term of the loss.
"""

from __future__ import annotations

import math
from collections.abc import Generator, Sequence
from dataclasses import dataclass

from geartrain.attach.division.loss_terms import part_factors
from geartrain.common.sharing import Division, Sharing, StepSummary, Weighting
from geartrain.core.task.verification.rehearsal import StepOutcome
from geartrain.core.task.verification.split import SplitTest, Trial

NUM_TRIALS = 3
"""Those of a batch that passes: the whole, and two parts."""

_MAX_DRIFT = 0.1  # with more, even a mean could pass as a sum


@dataclass(frozen=True, kw_only=True, eq=False)
class TermTrial(Trial):
    """A part in which each term of the losses, in the order of their passes, gets one of `factors`."""

    factors: Sequence[float]


@dataclass(frozen=True, kw_only=True)
class TermOutcome(StepOutcome):
    """Also has the denominators of all terms of the step's losses."""

    denominators: Sequence[float] = ()


class BatchTest(SplitTest):
    """Use it for one batch.

    Attributes:
        needs_terms: Whether the batch has passed only with a weight for each term.
    """

    _drift = 0.0
    needs_terms = False

    def run(self, whole: Trial, known: Sharing) -> Generator[Trial, TermOutcome, Sharing | None]:
        """Return what is left of `known` after this batch, or None if its gradients tell nothing."""
        outcome = yield whole
        if outcome.summary is None or not 0 < outcome.summary.norm < math.inf:
            return None
        parts: list[tuple[Trial, TermOutcome]] = []
        test = self.divide(whole, outcome)
        part = next(test)
        while True:
            parts.append((part, (yield part)))
            try:
                part = test.send(parts[-1][1])
            except StopIteration as end:
                found = known.narrow(end.value)
                break
        if found.division is Division.PARTS:
            return found

        # The parts come again after two steps and the whole after five, so no term of every n-th step can hide.
        for trial, first in [*parts, (whole, outcome)]:
            again = yield trial
            if first.summary is None or again.summary is None:
                return None
            if math.isfinite(first.summary.norm + again.summary.norm):  # a mean over no items may not be
                self._drift = max(self._drift, super()._error(first.summary, [again.summary], [1.0]))
        if self._drift > _MAX_DRIFT:
            return None
        found = known.narrow(self._judge_again(whole, outcome, [each for _, each in parts]))
        if found.division is Division.PARTS or Weighting.DENOMINATOR not in known.weightings:
            return found

        denominators = [each.denominators for _, each in parts]
        if len(parts) < 2 or not 0 < len(denominators[0]) == len(denominators[1]) or outcome.weight is not None:
            return found
        sizes = [trial.num_samples for trial, _ in parts]
        weighted: list[StepOutcome] = []
        for index, (trial, _) in enumerate(parts):
            factors = part_factors(denominators, sizes, index)
            weighted.append(
                (yield TermTrial(batches=trial.batches, conditions=trial.conditions, is_part=True, factors=factors))
            )
        self.needs_terms = Weighting.SAMPLES in self._judge_again(whole, outcome, weighted).weightings
        return Sharing(weightings=(Weighting.DENOMINATOR,)) if self.needs_terms else found

    def _judge_again(self, whole: Trial, outcome: StepOutcome, parts: list[StepOutcome]) -> Sharing:
        test = self.divide(whole, outcome)
        next(test)
        try:
            while True:
                test.send(parts.pop(0))
        except StopIteration as end:
            found: Sharing = end.value
            return found

    def _error(self, whole: StepSummary, parts: Sequence[StepSummary | None], weights: Sequence[float]) -> float:
        error = super()._error(whole, parts, weights)
        return 0.0 if error <= 2 * self._drift else error
