"""Finds the module, collective or scaling at which a distributed step first differs from the step of one rank."""

from __future__ import annotations

import math
import statistics
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

from geartrain.common.usercode.stack_frames import SourceLocation
from geartrain.user_scripts.check.recording.records import BackwardCall, LossTerm, Scaling, ScriptStep

_SAME_FACTOR = 1e-3
_SAME_LOSS = 1e-5
_UNEQUAL_COUNTS = 0.005
LARGE_DIFFERENCE = 0.25
"""Typical relative error of the gradients from which unequal weights of the samples are an error, not a warning."""


@dataclass(frozen=True)
class Cause:
    """Why two gradients differ, as a sentence, with the line to edit and how."""

    text: str
    fix: str
    location: SourceLocation | None
    severity: Literal["error", "warning"] = "error"


def clipping_factor(step: ScriptStep) -> float:
    """Return the factor by which the step's gradients were clipped after the last backward pass."""
    clips = [s for s in step.gradient_scalings if s.kind == "clip" and s.num_passes == len(step.backward_passes)]
    return math.prod(scaling.factor or 1.0 for scaling in clips)


def find_local_clipping(steps: Sequence[ScriptStep]) -> Cause | None:
    """Return the line at which the ranks clip by different norms, or clip before they reduce."""
    scalings = steps[0].gradient_scalings
    for index, clip in enumerate(scalings):
        if clip.kind != "clip":
            continue
        factors = [
            other.factor or 1.0
            for step in steps
            for other in step.gradient_scalings
            if (other.kind, other.location, other.num_passes) == (clip.kind, clip.location, clip.num_passes)
        ]
        differ = not math.isclose(min(factors), max(factors), rel_tol=_SAME_FACTOR)
        is_reduced_later = any(later.is_collective for later in scalings[index:])
        if is_reduced_later and (differ or clip.factor is None):
            fix = "Clip after the gradients have been reduced."
            return Cause("Each rank clips its own gradients before they are reduced.", fix, clip.location)
        if differ:
            text = f"The ranks clip by different factors, from {min(factors):.3g} to {max(factors):.3g}."
            fix = "Clip by the norm of all shards: all-reduce its square, or call the sharded model's own method."
            return Cause(text, fix, clip.location)
    return None


def find_wrong_factor(step: ScriptStep, expected: ScriptStep, factor: float) -> Cause | None:
    """Return the line that makes the gradients of `step`, before clipping, `factor` times those of `expected`."""
    actual_factors = _factors_by_line(step)
    expected_factors = _factors_by_line(expected)
    ratios = {
        line: actual_factors.get(line, 1.0) / expected_factors.get(line, 1.0)
        for line in (*actual_factors, *expected_factors)
    }
    suspects = [line for line, ratio in ratios.items() if math.isclose(ratio, factor, rel_tol=0.25)]
    collective = _manual_collective(step)
    is_divided = any(ratio < 1 - _SAME_FACTOR for ratio in ratios.values())
    if factor > 1 and collective and collective.kind == "sum" and not is_divided:
        fix = "Divide by the number of ranks, or pass op=dist.ReduceOp.AVG."
        return Cause("Nothing divides this sum over the ranks.", fix, collective.location)
    if suspects:
        line = suspects[0]
        text = (
            f"This line scales them by {actual_factors.get(line, 1.0):.3g}, "
            f"but by {expected_factors.get(line, 1.0):.3g} on fewer ranks."
        )
        return Cause(text, "Remove or undo the factor: the gradients are already averaged over the ranks.", line)
    if factor < 1 and step.exchanges:
        return find_exchange(step, "")
    normalizer = next((s for term in _loss_terms(step) for s in term.scalings if s.kind == "normalize"), None)
    if factor < 1 and normalizer:
        text = "The loss is divided by a count of all ranks, and its gradients are then averaged over them too."
        return Cause(text, "Multiply the loss by the number of ranks.", normalizer.location)
    passes = len(step.backward_passes)
    expected_passes = len(expected.backward_passes)
    if passes != expected_passes and math.isclose(passes, factor * expected_passes, rel_tol=0.25):
        text = f"Each rank adds up {passes} micro-batches and one rank {expected_passes}, with the same weights."
        return Cause(text, "Divide the loss by the number of micro-batches.", step.backward_location)
    return None


def find_scaled_activation(step: ScriptStep, expected: ScriptStep, num_ranks: int) -> Cause | None:
    """Return a line of the forward pass whose factor changes with the number of ranks."""
    for scaling in step.activation_scalings:
        others = [other.factor for other in expected.activation_scalings if other.location == scaling.location]
        if scaling.factor and len(others) == 1 and others[0]:
            ratio = scaling.factor / others[0]
            # A mean by hand divides by a larger batch on one rank, so that its ratio is above 1.
            if math.isclose(ratio * num_ranks, 1):
                text = f"This line scales activations by {scaling.factor:.3g}, but by {others[0]:.3g} on one rank."
                return Cause(text, "Remove the factor: the gradients are averaged over the ranks.", scaling.location)
    return None


def sums_over_samples(step: ScriptStep) -> bool:
    """Return whether the loss may be a sum, which grows with the batch."""
    terms = _loss_terms(step)
    return not terms or not all(term.is_mean for term in terms)


def find_undivided_sum(step: ScriptStep) -> LossTerm | None:
    """Return a term of the loss that is no mean, and that nothing divides by a count or a multiple of the batch."""
    rows = len(step.train_inputs[0].samples) if step.train_inputs else 1
    for term in _loss_terms(step):
        divisions = [s for s in term.scalings if s.kind == "normalize" or round(1 / (s.factor or 1), 6) % rows == 0]
        if not term.is_mean and not divisions:
            return term
    return None


def divides_by_batch_size(step: ScriptStep, line: SourceLocation | None, size: int) -> bool:
    """Return whether a line divides the loss, the gradients or activations by a constant multiple of `size`."""
    factors = {scaling.location: scaling.factor for scaling in step.activation_scalings} | _factors_by_line(step)
    divisor = round(1 / (factors.get(line) or 1), 6)
    return divisor > 1 and divisor % size == 0


def find_exchange(step: ScriptStep, module: str) -> Cause:
    """Blame the first communication of activations. `module` is the first whose output differs, if there is one."""
    exchange = step.exchanges[0]
    if module:
        text = f"The output of {module} is the first to differ, and the forward pass uses this {exchange.kind}."
        return Cause(text, "Check its group, its reduction and the order of its parts.", exchange.location)
    text = f"Every module's output is equal, so the difference arises around this {exchange.kind} of activations."
    fix = "Use a collective with a backward pass (torch.distributed.nn.functional), and offset labels by the rank."
    return Cause(text, fix, exchange.location)


def find_wrong_reduction(steps: Sequence[ScriptStep], expected: ScriptStep) -> Cause | None:
    """Return the line that handles the gradients wrongly, if the losses are equal."""
    losses = [backward.loss for step in steps for backward in step.backward_passes]
    expected_losses = [backward.loss for backward in expected.backward_passes]
    if None in losses or None in expected_losses:
        return None
    loss = sum(filter(None, losses)) / len(steps)
    if not math.isclose(loss, sum(filter(None, expected_losses)), rel_tol=max(_SAME_LOSS, expected.epsilon)):
        return None
    if collective := _manual_collective(steps[0]):
        text = "The losses are equal, so the difference arises when the gradients are reduced."
        return Cause(text, "Average every gradient once, over all data-parallel ranks.", collective.location)
    return None


def find_mean_of_means(
    passes_by_step: Sequence[Sequence[BackwardCall]], parts: str, difference: float | None = None
) -> Cause | None:
    """Return the loss that divides each part of a batch by its own count, if those counts differ.

    Args:
        passes_by_step: For each step, the backward passes whose gradients are added up.
        parts: What a pass stands for, such as "micro-batch".
        difference: The typical relative error of the gradients. Default: that of the samples' weights.
    """
    spreads: dict[SourceLocation | None, list[float]] = {}
    examples: dict[SourceLocation | None, list[float]] = {}
    weighted = set()
    for passes in passes_by_step:
        counts: dict[SourceLocation | None, list[float]] = {}
        weights: dict[SourceLocation | None, list[float]] = {}
        for term in (term for backward in passes for term in backward.terms):
            line, count = _own_count(term)
            # Weighting a mean by its share of the batch undoes the division.
            weight = abs(math.prod(scaling.factor or 1.0 for scaling in term.scalings)) / (term.count or 1.0)
            if count and 0 < weight < math.inf:
                counts.setdefault(line, []).append(count)
                weights.setdefault(line, []).append(weight)
            if term.has_weights:
                weighted.add(line)
        for line, values in counts.items():
            if len(values) == len(passes) > 1 and len(set(values)) > 1:
                divisors = [1 / weight for weight in weights[line]]
                spreads.setdefault(line, []).append(statistics.pstdev(divisors) / statistics.fmean(divisors))
                if spreads[line][-1] == max(spreads[line]):
                    examples[line] = values
    for line, values in spreads.items():
        if statistics.fmean(values) > _UNEQUAL_COUNTS:
            typical = statistics.median(values) if difference is None else difference
            is_error = typical >= LARGE_DIFFERENCE and line not in weighted
            text = (
                f"Each {parts} divides its loss by its own count, such as {min(examples[line]):g} and "
                f"{max(examples[line]):g}, so a sample's weight depends on how the batch is split."
            )
            fix = "Sum the loss, and divide it by the count of the whole global batch."
            return Cause(text, fix, line, "error" if is_error else "warning")
    return None


def first_different_module(steps: Sequence[ScriptStep], expected: ScriptStep, tolerance: float) -> str:
    """Return the name of the first module whose outputs differ from those of one rank, or ""."""
    for name, output in expected.module_outputs.items():
        sums = [step.module_outputs[name].square_sum for step in steps if name in step.module_outputs]
        # The ranks hold either parts of the output, or copies of it.
        candidates = (sum(sums), *sums[:1])
        if sums and not any(math.isclose(total, output.square_sum, rel_tol=tolerance) for total in candidates):
            return name
    return ""


def describe_split_dependence(step: ScriptStep, module: str) -> Cause:
    """Blame `module`, or else the loss, for combining the samples of a batch."""
    fix = "If that is not intended, compute each sample on its own, or gather the batch from all ranks."
    if module:
        text = f"The output of {module} is the first to differ: it depends on which samples share a rank."
        return Cause(
            text, fix, step.module_outputs[module].location if module in step.module_outputs else None, "warning"
        )
    terms = _loss_terms(step)
    text = "Every module's output is equal, but the loss depends on which samples share a rank."
    return Cause(text, fix, terms[0].location if terms else step.backward_location, "warning")


def have_equal_constants(steps: Sequence[ScriptStep]) -> bool:
    """Return whether all ranks weight their losses by the same numbers. With mixup, each draws its own."""
    return all(_factors_by_line(step) == _factors_by_line(steps[0]) for step in steps)


def _own_count(term: LossTerm) -> tuple[SourceLocation | None, float | None]:
    """Return the line that divides a term by a count of its elements, and that count if there is one."""
    if term.is_mean:
        return term.location, term.count
    for scaling in term.scalings:
        if scaling.kind == "normalize" and scaling.factor:
            return scaling.location, 1 / scaling.factor
    return term.location, term.count


def _loss_terms(step: ScriptStep) -> tuple[LossTerm, ...]:
    return step.backward_passes[-1].terms if step.backward_passes else ()


def _factors_by_line(step: ScriptStep) -> dict[SourceLocation | None, float]:
    """Return the constant factors on the way from the last loss to the optimizer."""
    scalings = [scaling for term in _loss_terms(step)[:1] for scaling in term.scalings]
    scalings += [scaling for scaling in step.gradient_scalings if scaling.num_passes == len(step.backward_passes)]
    factors: dict[SourceLocation | None, float] = {}
    for scaling in scalings:
        if scaling.kind in ("multiply", "divide") and scaling.factor:
            factors[scaling.location] = factors.get(scaling.location, 1.0) * scaling.factor
    return factors


def _manual_collective(step: ScriptStep) -> Scaling | None:
    """Return the first reduction of gradients that the script makes itself, as opposed to DDP or FSDP."""
    automatic = {backward.location for backward in step.backward_passes}
    return next((s for s in step.gradient_scalings if s.is_collective and s.location not in automatic), None)
