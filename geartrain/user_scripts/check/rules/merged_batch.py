"""Runs a step on the concatenation of its micro-batches, and compares the gradients with the accumulated ones."""

from __future__ import annotations

import statistics
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, replace

from geartrain.user_scripts.check.recorded_run import RankRecording, ScriptRecording
from geartrain.user_scripts.check.recording.records import DETAILED_STEPS, BackwardCall, ScriptStep
from geartrain.user_scripts.check.recording.replay import Arrays, ReplayPlan, StepValues, ValuePosition
from geartrain.user_scripts.check.rules.gradient_causes import (
    LARGE_DIFFERENCE,
    Cause,
    find_mean_of_means,
    sums_over_samples,
)
from geartrain.user_scripts.check.rules.one_rank import OneRankComparison
from geartrain.user_scripts.check.runs import ScriptRuns

_MAX_MEASURED_STEPS = 3


@dataclass(frozen=True)
class MergedBatchResult:
    """What makes an accumulated step differ from the merged batch, and why they could not be compared, if so."""

    cause: Cause | None = None
    obstacle: str = ""
    remedy: str = ""


@dataclass(frozen=True)
class _Measurement:
    """The relative error of an accumulated step's gradients, and the step on the merged batch."""

    difference: float
    merged: ScriptStep


def compare_with_merged_batch(
    runs: ScriptRuns, on_one_rank: Sequence[ScriptStep], steps: Sequence[ScriptStep]
) -> MergedBatchResult:
    """Compare the first accumulated steps of the run on one rank. `steps` are those of the main run, if it has any."""
    passes = [step.backward_passes for step in steps]
    # The counts of all steps say more than no measurement, and may differ only in steps that are not measured.
    unequal_counts = find_mean_of_means(passes, "micro-batch")
    recorded = [step for step in on_one_rank if step.index < DETAILED_STEPS][:_MAX_MEASURED_STEPS]
    if runs.one_rank is None or not recorded:
        return MergedBatchResult(unequal_counts, "the script does not accumulate in its first steps on one rank")
    first = _measure(runs, runs.one_rank, recorded[0])
    if isinstance(first, MergedBatchResult):
        return replace(first, cause=unequal_counts)
    if not first.difference and not unequal_counts:
        return MergedBatchResult()
    if not first.difference and find_mean_of_means([recorded[0].backward_passes], "micro-batch"):
        return MergedBatchResult(unequal_counts, "the weights of the samples do not come from the batch")
    passes = [[_count_elements(backward) for backward in step] for step in passes]
    has_unequal_means = find_mean_of_means(passes, "micro-batch") is not None
    if not has_unequal_means and (obstacle := _reason_for_difference(recorded[0], first.merged)):
        return MergedBatchResult(obstacle=obstacle)
    # One step may be far off by chance, so the majority of three decides.
    differences = [first.difference]
    for step in recorded[1:]:
        if len(differences) > 1 and len({value >= LARGE_DIFFERENCE for value in differences}) == 1:
            break
        later = _measure(runs, runs.one_rank, step)
        if isinstance(later, _Measurement):
            differences.append(later.difference)
    typical = statistics.median(differences)
    cause = find_mean_of_means(passes, "micro-batch", typical) or _describe_difference(recorded[0], typical)
    if max(differences):
        cause = replace(cause, text=f"Its gradients are about {typical or max(differences):.0%} off. {cause.text}")
    return MergedBatchResult(cause)


def _measure(runs: ScriptRuns, one_rank: ScriptRecording, step: ScriptStep) -> _Measurement | MergedBatchResult:
    """Run the script up to `step`, which it takes on the merged batch."""
    plan = _plan_merged_step(one_rank.ranks[0], step)
    run = runs.record(1, replace(one_rank.options, max_steps=step.index + 1, record_values=False, replay=plan))
    if run.num_steps <= step.index:
        error = (run.error or "no step was taken").splitlines()[0]
        remedy = "Take the batch size from the batch, not a constant."
        return MergedBatchResult(obstacle=f"the script fails on it ({error})", remedy=remedy)
    merged = run.ranks[0].steps[step.index]
    if not _has_all_samples(step, merged):
        remedy = "Take each micro-batch from a DataLoader, or slice it from a tensor."
        return MergedBatchResult(obstacle="the micro-batches could not be concatenated", remedy=remedy)
    difference = OneRankComparison(one_rank, run).compare_direction(step.index)
    if isinstance(difference, str):
        return MergedBatchResult(obstacle=difference)
    if difference and merged.random_draws:
        remedy = "Draw them with PyTorch, one for each sample."
        return MergedBatchResult(obstacle="each micro-batch has its own random numbers", remedy=remedy)
    if difference and merged.padded and not _has_same_labels(step, merged):
        return MergedBatchResult(obstacle="the loss depends on the length to which a batch is padded")
    return _Measurement(difference, merged)


def _plan_merged_step(rank: RankRecording, step: ScriptStep) -> ReplayPlan:
    """Return a plan that replaces each value of the step's last micro-batch by those of all its micro-batches."""
    # Values are paired by their order, and not by their backward pass, since many loops load batches ahead.
    by_line: dict[object, list[tuple[ValuePosition, Arrays]]] = defaultdict(list)
    for record in rank.records_of_type(StepValues):
        for position, arrays in record.values.items():
            name, has_gradients, *_, user_line, library_line = position.site
            key = name, has_gradients, user_line, None if name == "batch" else library_line
            by_line[key].append((position, arrays))
    num_passes = [len(recorded.backward_passes) for recorded in rank.steps[:DETAILED_STEPS]]
    first = sum(num_passes[: step.index])
    count = len(step.backward_passes)
    micro_batches: list[dict[ValuePosition, Arrays]] = [{} for _ in range(count)]
    for values in by_line.values():
        per_pass = len(values) // sum(num_passes)
        for slot in range(per_pass):
            parts = values[slot::per_pass][first : first + count]
            for micro_batch, (_, arrays) in zip(micro_batches, parts, strict=True):
                micro_batch[parts[-1][0]] = arrays
    return ReplayPlan(
        ranks=micro_batches,
        num_merged=count,
        batch_sizes=frozenset(batch.shape[0] for batch in step.train_inputs),
        split_batch_norm=True,
        weights={},
        merged_step=step.index,
    )


def _has_all_samples(step: ScriptStep, merged: ScriptStep) -> bool:
    if len(merged.train_inputs) != len(step.train_inputs) or len(merged.backward_passes) != len(step.backward_passes):
        return False
    calls_per_pass = len(step.train_inputs) // len(step.backward_passes)
    batches = step.train_inputs[calls_per_pass - 1 :: calls_per_pass]
    expected = [sample for batch in batches for sample in batch.samples]
    actual = merged.train_inputs[-1].samples
    return len(actual) == len(expected) if merged.padded else sorted(actual) == sorted(expected)


def _has_same_labels(step: ScriptStep, merged: ScriptStep) -> bool:
    """Return whether the loss of the merged batch ignores the padding that merging has added, as far as it shows."""
    expected = sum(term.count or 0 for backward in step.backward_passes for term in backward.terms)
    actual = sum(term.count or 0 for term in merged.backward_passes[-1].terms)
    is_mean_of_all = any(term.is_mean and term.count is None for term in merged.backward_passes[-1].terms)
    return round(actual) == round(expected) and not is_mean_of_all


def _count_elements(backward: BackwardCall) -> BackwardCall:
    """Give each mean that counts no labels the number of its elements as its count."""
    terms = []
    for term in backward.terms:
        needs_count = term.is_mean and term.count is None and term.sizes
        terms.append(replace(term, count=term.sizes[0]) if needs_count else term)
    return replace(backward, terms=tuple(terms))


def _reason_for_difference(step: ScriptStep, merged: ScriptStep) -> str:
    """Return why a correct script may have other gradients on the merged batch, or ""."""
    if step.batch_statistics:
        return "the loss depends on statistics of each micro-batch"
    if merged.rearranged:
        return "the rows of a batch depend on each other"
    if merged.padded:
        return "the loss depends on the length to which a batch is padded"
    has_several_terms = len(step.backward_passes[-1].terms) != 1
    is_clipped = any(scaling.kind == "clip" and scaling.factor is None for scaling in step.gradient_scalings)
    if sums_over_samples(step) and (has_several_terms or is_clipped):
        return "only a part of the loss may grow with the batch"
    factors = {tuple(term.scalings for term in backward.terms) for backward in step.backward_passes}
    if has_several_terms and len(factors) > 1:
        return "each micro-batch weights its losses with other numbers"
    return ""


def _describe_difference(step: ScriptStep, difference: float) -> Cause:
    """Blame the factor that differs between the micro-batches, or else the loss."""
    terms = [backward.terms[0] for backward in step.backward_passes if backward.terms]
    for term in terms:
        for scaling in term.scalings:
            if any(scaling not in other.scalings for other in terms):
                text = "This line gives the micro-batches different weights."
                fix = "Weight every sample of a step alike."
                return Cause(text, fix, scaling.location, "error" if difference >= LARGE_DIFFERENCE else "warning")
    text = "The loss depends on which samples share a micro-batch, or on state that each micro-batch changes."
    fix = "Accumulation does not replace a larger batch here. If that is not intended, compute each sample on its own."
    return Cause(text, fix, terms[0].location if terms else step.backward_location, "warning")
