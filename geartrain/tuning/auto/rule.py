"""The rule of `auto`, as docs/train/auto.md prints it. It is a pure function of predicted step times."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

STEP_FACTORS = {
    "ddp": 1.0,
    "ddp:codec=bf16": 1.0,
    "ddp:codec=int8": 1.0,
    "ddp:codec=int4": 1.05,
    "ddp:codec=low_rank,rank=4": 1.25,
    "local_sgd:period=4,codec=int4": 1.3,
    "local_sgd:period=8,codec=int4": 1.4,
    "local_sgd:period=16,codec=int4": 1.65,
    "local_sgd:period=32,codec=int4": 1.95,
}
"""The combinations, mildest first, and the steps that each needs to a target as a multiple of those of `ddp`.

Source: the benchmark `auto-rule`, for the model that suffered more, rounded up. Since four bits cost 2 %, eight and
sixteen are taken to cost nothing.
"""

LONGEST_PERIOD = 32

MIN_ROUNDS = 8
"""A run must have this many periods, as those had from which the factors come."""

MIN_GAIN = 1.25
"""How many times as soon an inexact combination must be expected at the target. Other models may suffer more."""

TOLERANCE = 1.1
"""A milder combination is preferred even if it takes this many times as long."""


@dataclass(frozen=True, kw_only=True)
class Estimate:
    """What the rule knows of a combination that the task can run, and that fits in memory.

    Attributes:
        step_time: Predicted seconds per step.
        step_factor: See `STEP_FACTORS`.
        is_exact: Whether it gives the weights of `ddp`.
        period: Steps between two exchanges.
    """

    step_time: float
    step_factor: float = 1.0
    is_exact: bool = True
    period: int = 1

    @property
    def time_to_target(self) -> float:
        """The expected seconds for the progress of one exact step."""
        return self.step_time * self.step_factor


def choose(estimates: Sequence[Estimate], steps: int | None) -> int:
    """Return the index of the combination to train with.

    Args:
        estimates: Mildest first. At least one is exact.
        steps: The length of the run, or None if it is not known.

    Example:
        >>> lossy = Estimate(step_time=1.0, step_factor=1.5, is_exact=False)
        >>> choose([Estimate(step_time=1.8), lossy], steps=100), choose([Estimate(step_time=2.0), lossy], steps=100)
        (0, 1)
    """
    exact = [estimate for estimate in estimates if estimate.is_exact]
    limit = min(estimate.time_to_target for estimate in exact) / MIN_GAIN
    worthwhile = []
    for estimate in estimates:
        has_enough_rounds = steps is None or estimate.period == 1 or steps >= MIN_ROUNDS * estimate.period
        if has_enough_rounds and estimate.time_to_target <= limit:
            worthwhile.append(estimate)
    candidates = worthwhile or exact
    shortest_time = min(estimate.time_to_target for estimate in candidates)
    mildest = next(estimate for estimate in candidates if estimate.time_to_target <= TOLERANCE * shortest_time)
    return estimates.index(mildest)
