"""What verification finds: which work may be shared, and whether two nodes compute alike. It needs no PyTorch."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from enum import IntEnum, StrEnum

_SMALL = 0.01
"""A gradient or a loss that has shrunk to this fraction of its usual size may be mostly rounding errors."""

# Relative differences that rounding explains; `python -m benchmarks audit-limits` measures them.
_AUDIT_LIMIT = 1e-3
_AUDIT_LIMIT_16_BITS = 0.2


FAILS_AUDITS = "it has failed two audits"
"""Begins the reason with which a node is removed. It would fail again, so `join` does not restart it."""


class Division(IntEnum):
    """The pieces of a step that other nodes may get. A larger value allows more."""

    NOTHING = 0
    WHOLE = 1  # micro-batches
    PARTS = 2  # of micro-batches, too


class Weighting(StrEnum):
    """What a part counts in the gradient of its micro-batch."""

    SAMPLES = "samples"  # its samples, or the items that the loop reports
    DENOMINATOR = "denominator"  # what its loss divides by, such as tokens or class weights
    SUM = "sum"  # the parts add up


@dataclass(frozen=True, kw_only=True)
class Sharing:
    """How a step may be divided.

    Attributes:
        weightings: Those that have passed every test so far. The first is used.
        min_part: The fewest samples in a part of a micro-batch.
        allows_odd_parts: Whether a test has shown that the script does not rely on pairs of samples.
        reason: What limits the sharing, and on a second line the remedy.
        summed_values: The names of those that the loop tracks and whose parts add up, unlike those of a mean.
        sets_options_late: Whether nodes have set other learning rates between backward and the update.
        writes_in_each_pass: Whether each micro-batch moves the model's state, so that all nodes must run all of them.
        writes_attached_early: Whether a step changes an attached object before its last backward pass has ended.
        moved_tensors: Identifies the model's tensors that a step writes besides its update; see `MovedState`.
    """

    division: Division = Division.PARTS
    weightings: tuple[Weighting, ...] = tuple(Weighting)
    min_part: int = 1
    allows_odd_parts: bool = False
    reason: str = ""
    summed_values: tuple[str, ...] = ()
    sets_options_late: bool = False
    writes_in_each_pass: bool = False
    writes_attached_early: bool = False
    moved_tensors: tuple[int, ...] = ()

    @property
    def weighting(self) -> Weighting:
        """That of parts. Whole micro-batches always count as they do on one machine."""
        return self.weightings[0] if self.division is Division.PARTS else Weighting.SAMPLES

    def narrow(self, other: Sharing) -> Sharing:
        """Return what both allow."""
        stricter = min(self, other, key=lambda sharing: (sharing.division, -sharing.min_part))
        first, second = (other, self) if self.weightings == tuple(Weighting) else (self, other)
        weightings = tuple(weighting for weighting in first.weightings if weighting in second.weightings)
        if not weightings and stricter.division is Division.PARTS:
            stricter = Sharing(division=Division.WHOLE, reason="the loss has changed its form")
        return replace(
            stricter,
            weightings=weightings,
            allows_odd_parts=self.allows_odd_parts or other.allows_odd_parts,
            summed_values=tuple(sorted({*self.summed_values, *other.summed_values})),
            sets_options_late=self.sets_options_late or other.sets_options_late,
            writes_in_each_pass=self.writes_in_each_pass or other.writes_in_each_pass,
            writes_attached_early=self.writes_attached_early or other.writes_attached_early,
            moved_tensors=tuple(sorted({*self.moved_tensors, *other.moved_tensors})),
        )


FAILS_ON_PARTS = Sharing(division=Division.WHOLE, reason="the script fails on a part of a batch")
FAILS_ON_ODD_PARTS = Sharing(reason="the script fails on an odd number of samples")
"""The findings with which a node leaves if its first test has ended its script."""


@dataclass(frozen=True, kw_only=True)
class StepSummary:
    """A few numbers that describe the gradient of one step.

    Attributes:
        projections: For each group of parameters, random projections of their gradients. They are linear, and their
            root mean square estimates the norm.
        loss: The sum of the losses of its backward passes.
        has_16_bits: Whether any layer computed with fewer bits than float32 has.
    """

    projections: tuple[tuple[float, ...], ...]
    loss: float
    has_16_bits: bool = False

    @property
    def norm(self) -> float:
        """Proportional to that of the whole gradient."""
        return math.hypot(*(value for group in self.projections for value in group))


@dataclass(frozen=True, kw_only=True)
class AuditReport:
    """What a node has found in an audit step.

    Attributes:
        summary: Of the main node's share, as this node has computed it. None if that has given nothing to compare.
        usual_norm, usual_loss: The largest that this node has seen in its tests.
        fault: What it has found to differ before it computed anything, and on a second line the remedy.
        finding: The result of its repeated split test, if it has run one.
    """

    summary: StepSummary | None = None
    usual_norm: float = 0.0
    usual_loss: float = 0.0
    fault: str | None = None
    finding: Sharing | None = None


def rounding_floor(size: float, usual_size: float) -> float:
    """Return the size to which an error is relative."""
    return size + _SMALL * usual_size or 1e-30


def audit_difference(main: StepSummary, other: AuditReport) -> float:
    """Return how much another node's step differs from the main node's, where rounding explains up to 1."""
    own = other.summary
    assert own is not None, "otherwise there is nothing to compare"
    if [len(group) for group in own.projections] != [len(group) for group in main.projections]:
        return math.inf
    # Each group counts alike, so that a fault in a head with small gradients shows. Some have only rounding errors.
    usual_norm = max(main.norm, other.usual_norm)
    errors = [
        math.dist(expected, found) / rounding_floor(math.hypot(*expected), usual_norm)
        for expected, found in zip(main.projections, own.projections, strict=True)
    ]
    gradient_error = math.hypot(*errors) / math.sqrt(len(errors))
    loss_error = abs(own.loss - main.loss) / (abs(main.loss) + other.usual_loss or 1e-30)  # its terms may cancel
    if not math.isfinite(gradient_error + loss_error):
        return math.inf
    limit = _AUDIT_LIMIT_16_BITS if main.has_16_bits or own.has_16_bits else _AUDIT_LIMIT
    return max(gradient_error, loss_error) / limit
