"""What a user's loop sees of hooks that choose their strategy."""

from __future__ import annotations

from typing import Protocol, runtime_checkable

from geartrain.core.strategy import Strategy


@runtime_checkable
class ChoosesStrategy(Protocol):
    """`StepHooks` that choose a strategy for a user's loop.

    Attributes:
        allows_look_ahead: Set to False once the loop has not stepped each optimizer exactly once after a backward pass.
    """

    allows_look_ahead: bool

    @property
    def chosen(self) -> Strategy | None:
        """The current strategy, or None before the first choice. An elastic job has one from the start."""

    def set_remaining_steps(self, count: int) -> None:
        """Say how many more steps the loop will take, if that is known."""

    def ignore_step_time(self) -> None:
        """Say that the step which begins has unusual shares, so that its time says nothing about later ones."""

    def use_shared_order(self) -> None:
        """Say that the job divides each global batch, so that all workers' samples have the same distribution."""
