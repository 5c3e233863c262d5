"""What a user's loop sees of hooks that choose their strategy."""

from __future__ import annotations

from typing import Protocol, runtime_checkable

from geartrain.training.core.strategy import Strategy


@runtime_checkable
class ChoosesStrategy(Protocol):
    """`StepHooks` that choose a strategy after the first steps of a user's loop, and only then join an elastic job.

    Attributes:
        chosen: That strategy, or None before the choice.
        remaining_steps: How many steps the loop will take. A library that knows sets it before the first one.
        syncs_repeatedly: Whether the loop synchronizes gradients several times in a step, as a GAN does.
    """

    chosen: Strategy | None
    remaining_steps: int | None
    syncs_repeatedly: bool
