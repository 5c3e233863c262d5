"""The split test: does a step give the same gradient when its micro-batches are divided, and does it keep state?

The test is a generator, because a script's step can only be run by yielding to its loop. It asks for each `Trial`,
gets the outcome of a `WatchedStep`, and finally returns what may be shared. All trials have the same weights.
"""

from __future__ import annotations

import math
from collections.abc import Generator, Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np

from geartrain.common.sharing import Division, Sharing, StepSummary, Weighting, rounding_floor
from geartrain.core.task.moved_state import tensor_id
from geartrain.core.task.verification.rehearsal import CONSTANTS, Conditions, StepOutcome

NUM_TESTED_BATCHES = 6
"""One is not enough: its classes, for example, may be balanced by chance."""

MIN_PART_WITH_BATCH_NORM = 32

_ODD_PART = 3
_ODD_TEST_SIZES = range(6, 17, 2)  # pairs are fine enough for a larger batch

_LIMIT = 1e-3
_LIMIT_16_BITS = 0.05

# If a test cannot tell them apart, a rare batch with padding still can, and only the first is right for that.
_PREFERENCE = (Weighting.DENOMINATOR, Weighting.SAMPLES, Weighting.SUM)


@dataclass(frozen=True, kw_only=True, eq=False)
class Trial:
    """One step to compute, without an update. If the same object comes again, give it the very same collated batches.

    Attributes:
        batches: The samples of each micro-batch. Collate them under the same conditions, with the same seed each time.
        is_part: Whether they are parts of micro-batches, on which a loop may fail.
        is_odd: Whether they are odd parts of even ones, after even parts have passed.
    """

    batches: Sequence[Sequence[Any]]
    conditions: Conditions = Conditions.CONSTANT
    is_part: bool = False
    is_odd: bool = False

    @property
    def num_samples(self) -> int:
        return sum(len(batch) for batch in self.batches)


class SplitTest:
    """Tests one loop, now and again. It remembers how large its gradients usually are.

    Args:
        divides: False tests only for state, and allows no parts.
        reads_denominator: False if this node could not weight its part by that.
        tries_odd_parts: Whether the first test also tries those. A script that needs pairs may fail on them.
        num_batches: How many the first test divides at least.

    Attributes:
        usual_norm, usual_loss: See `AuditReport`.
    """

    def __init__(
        self,
        *,
        divides: bool = True,
        reads_denominator: bool = True,
        tries_odd_parts: bool = False,
        num_batches: int = NUM_TESTED_BATCHES,
    ) -> None:
        self._num_batches = num_batches
        self._tries_odd_parts = tries_odd_parts
        self._divides = divides
        self._can_read_denominator = reads_denominator
        self.usual_norm = 0.0
        self.usual_loss = 0.0

    def note(self, summary: StepSummary | None) -> None:
        """Remember the size of a step that was computed for any test."""
        if summary is not None and math.isfinite(summary.norm):
            self.usual_norm = max(self.usual_norm, summary.norm)
            self.usual_loss = max(self.usual_loss, abs(summary.loss))

    def first_test(self, steps: Iterable[Sequence[Sequence[Any]]]) -> Generator[Trial, StepOutcome, Sharing]:
        """Test the micro-batches of as many of `steps` as are needed, and whether a step depends on earlier ones."""
        sharing = Sharing(weightings=_PREFERENCE) if self._divides else Sharing(division=Division.WHOLE)
        tested: list[tuple[Trial, StepOutcome]] = []
        num_divided = 0
        for index, batches in enumerate(steps):
            if index == 0:  # the graph of a compiled loss hides its denominator
                plain = yield Trial(batches=batches, conditions=Conditions.PLAIN)
                self._can_read_denominator &= plain.denominator is not None
            trial = Trial(batches=batches, conditions=list(CONSTANTS)[index % len(CONSTANTS)])
            whole = yield trial
            self.note(whole.summary)
            if _is_usable(whole):
                tested.append((trial, whole))
                sharing = sharing.narrow(_compare_state(tested[0][1], whole))
                # The last batch of an epoch may have one sample, which says nothing about the others.
                if sharing.division is Division.PARTS and (num_divided == 0 or min(map(len, batches)) > 1):
                    sharing = sharing.narrow((yield from self.divide(trial, whole)))
                    num_divided += len(batches)
            needs_more = len(tested) < 2 or (sharing.division is Division.PARTS and num_divided < self._num_batches)
            if sharing.division is Division.NOTHING or not needs_more or index + 1 == 2 * NUM_TESTED_BATCHES:
                break
        if not tested:
            return Sharing(division=Division.NOTHING, reason="none of its first steps had a finite gradient to test")
        trial, first = tested[0]
        if sharing.division is not Division.NOTHING:
            sharing = sharing.narrow(self._compare_repetition(first, (yield trial)))
        if first.written_between_passes and len(trial.batches) > 1:
            sharing = with_all_passes(sharing, first.written_between_passes)
        sharing = replace(sharing, moved_tensors=tuple(sorted(map(tensor_id, first.written))))
        is_small = all(len(batch) in _ODD_TEST_SIZES for batch in trial.batches)
        if self._tries_odd_parts and is_small and sharing.division is Division.PARTS and sharing.min_part == 1:
            odd = yield from self.divide(trial, first, is_odd=True)
            if odd.division is Division.PARTS and sharing.weighting in odd.weightings:
                sharing = replace(sharing, allows_odd_parts=True)
        return sharing

    def divide(
        self, trial: Trial, whole: StepOutcome, *, is_odd: bool = False
    ) -> Generator[Trial, StepOutcome, Sharing]:
        """Compute the two parts of a trial whose outcome was `whole`, and return what that allows."""
        if not _is_usable(whole):
            return Sharing()
        if min(len(batch) for batch in trial.batches) < 2:
            return Sharing(division=Division.WHOLE, reason="a micro-batch has only one sample")
        assert whole.summary is not None
        cuts = [_ODD_PART if is_odd else first_part_size(len(batch)) for batch in trial.batches]
        pairs = [(batch[:cut], batch[cut:]) for batch, cut in zip(trial.batches, cuts, strict=True)]
        parts = []
        for batches in zip(*pairs, strict=True):
            part = Trial(batches=batches, conditions=trial.conditions, is_part=True, is_odd=is_odd)
            outcome = yield part
            if (state := _compare_state(whole, outcome)).division is Division.NOTHING:
                return state
            parts.append((part, outcome))
        if any(outcome.summary is None for _, outcome in parts):
            return Sharing(division=Division.WHOLE, reason="the loop skips a part of a batch, but not the whole")

        errors = {}
        for weighting in _PREFERENCE:
            if (weights := self._weights(weighting, parts)) is not None:
                errors[weighting] = self._error(whole.summary, [outcome.summary for _, outcome in parts], weights)
        # With 16 bits the limit is wide, so a weighting must also be about as good as the best.
        limit = min(_limit(whole.summary), max(_LIMIT, 2 * min(errors.values())))
        weightings = tuple(weighting for weighting, error in errors.items() if error <= limit)
        if not weightings:
            reason = f"dividing a batch changes its gradient by {_percent(min(errors.values()))}"
            return Sharing(division=Division.WHOLE, weightings=(), reason=reason)
        sharing = Sharing(weightings=weightings, summed_values=_summed_values(whole, [each for _, each in parts]))
        if whole.has_batch_norm:
            reason = f"with batch norm, each node needs at least {MIN_PART_WITH_BATCH_NORM} samples of a batch"
            return replace(sharing, min_part=MIN_PART_WITH_BATCH_NORM, reason=reason)
        return sharing

    def divide_in_several_ways(self, trial: Trial, whole: StepOutcome) -> Generator[Trial, StepOutcome, Sharing]:
        """Like `divide`, for a loss that has changed. Two parts may select the same samples as the whole by chance."""
        sharing = yield from self.divide(trial, whole)
        for shift in range(2, min(2 * NUM_TESTED_BATCHES, *map(len, trial.batches)), 2):  # pairs stay together
            if sharing.division is not Division.PARTS:
                break
            shifted = replace(trial, batches=[[*batch[shift:], *batch[:shift]] for batch in trial.batches])
            sharing = sharing.narrow((yield from self.divide(shifted, whole)))
        return sharing

    def _weights(self, weighting: Weighting, parts: Sequence[tuple[Trial, StepOutcome]]) -> list[float] | None:
        if weighting is Weighting.SUM:
            return None if any(outcome.weight is not None for _, outcome in parts) else [1.0] * len(parts)
        counts = []
        for trial, outcome in parts:
            if weighting is Weighting.SAMPLES:
                counts.append(trial.num_samples if outcome.weight is None else outcome.weight)
            elif self._can_read_denominator and outcome.denominator is not None and outcome.weight is None:
                counts.append(outcome.denominator)
            else:
                return None
        return [count / (sum(counts) or 1) for count in counts]

    def _error(self, whole: StepSummary, parts: Sequence[StepSummary | None], weights: Sequence[float]) -> float:
        difference = np.array(whole.projections)
        with np.errstate(invalid="ignore"):
            for part, weight in zip(parts, weights, strict=True):
                if part is not None and weight:  # a mean over no items may have no finite gradient
                    difference -= weight * np.array(part.projections)
        error = float(np.linalg.norm(difference)) / rounding_floor(whole.norm, self.usual_norm)
        return error if math.isfinite(error) else math.inf

    def are_equal(self, first: StepOutcome, second: StepOutcome) -> bool:
        """Return whether two trials have the same gradient. That is assumed if the first has none to compare."""
        if first.summary is None or not _is_usable(first):
            return True
        return self._error(first.summary, [second.summary], [1.0]) <= _LIMIT

    def _compare_repetition(self, first: StepOutcome, again: StepOutcome) -> Sharing:
        assert first.summary is not None
        error = self._error(first.summary, [again.summary], [1.0])
        if error <= _limit(first.summary):
            return Sharing()
        reason = (
            f"the same batch gave two gradients that differ by {_percent(error)}, so a step depends on earlier steps, "
            "or on a random generator that cannot be repeated.\n"
            "  if it reads a counter, use the job's step; create generators before the loop, or seed them"
        )
        return Sharing(division=Division.NOTHING, reason=reason)


def combine_parts(
    parts: Sequence[tuple[int, StepOutcome]], *, by_denominator: bool, has_summed_loss: bool
) -> StepSummary | None:
    """Return the summary of a step from the samples and outcomes of its parts, whose gradients are those of means."""
    summaries = []
    weights = []
    for num_samples, outcome in parts:
        if outcome.summary is None:
            return None
        counts = [outcome.weight, outcome.denominator if by_denominator else None, num_samples]
        if num_samples and (weight := next(count for count in counts if count is not None)):
            summaries.append(outcome.summary)
            weights.append(weight)
    if not summaries:
        return None
    losses = [summary.loss for summary in summaries]
    projections = np.average([summary.projections for summary in summaries], axis=0, weights=weights)
    return StepSummary(
        projections=tuple(map(tuple, projections.tolist())),
        loss=sum(losses) if has_summed_loss else float(np.average(losses, weights=weights)),
        has_16_bits=any(summary.has_16_bits for summary in summaries),
    )


def with_all_passes(sharing: Sharing, name: str, remedy: str = "update it once per step instead") -> Sharing:
    """A moving average in the forward pass would move less often on a node that has only some micro-batches."""
    if sharing.division is not Division.WHOLE:
        return replace(sharing, writes_in_each_pass=True)
    reason = f"each micro-batch writes into {name}, and none can be divided.\n  {remedy}"
    return Sharing(division=Division.NOTHING, reason=reason)


def _summed_values(whole: StepOutcome, parts: Sequence[StepOutcome]) -> tuple[str, ...]:
    """With a part of 0, a maximum or a mean over tokens would add up too."""
    names = []
    for name, total in whole.values.items():
        values = [part.values.get(name, 0.0) for part in parts]
        if all(values) and math.isclose(sum(values), total, rel_tol=_LIMIT):
            names.append(name)
    return tuple(names)


def _is_usable(outcome: StepOutcome) -> bool:
    return outcome.summary is not None and math.isfinite(outcome.summary.norm)


def _limit(summary: StepSummary) -> float:
    return _LIMIT_16_BITS if summary.has_16_bits else _LIMIT


def first_part_size(size: int) -> int:
    """Return about a third. A loop may rely on even batches, and `squeeze` spoils a batch of one."""
    if size < 4:
        return 1
    return max(2, size // 6 * 2)


def _compare_state(first: StepOutcome, second: StepOutcome) -> Sharing:
    """State that both have written alike, such as a step counter, stays equal on all nodes."""
    for name in first.written.keys() | second.written.keys():
        one, other = first.written.get(name), second.written.get(name)
        if one is None or other is None or not np.allclose(one, other, rtol=1e-5, atol=0, equal_nan=True):
            reason = f"each step writes values from its batch into {name}, and other nodes would miss those"
            return Sharing(division=Division.NOTHING, reason=reason)
    return Sharing()


def _percent(error: float) -> str:
    return f"{100 * error:.2g} %" if error < 0.99 else "more than its size"
