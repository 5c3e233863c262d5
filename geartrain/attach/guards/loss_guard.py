"""Stops or warns a user's loop whose loss would change because the job divides its batches."""

from __future__ import annotations

import warnings
from dataclasses import dataclass

from torch import Tensor, nn

from geartrain.attach.data.work_split import WorkPlan
from geartrain.common.errors import StrategyError
from geartrain.core.task.loss_check import NUM_CHECKED_PASSES, VARYING_COUNT, LossCheck


@dataclass(frozen=True, kw_only=True)
class _Remedies:
    summed: str
    coupled: str
    uncounted: str


_IN_OWN_LOOP = _Remedies(
    summed='give job.shard or job.steps loss_reduction="sum", or "mean" if it is one after all',
    coupled=(
        "let each worker load its own batches in job.steps(count), or give job.shard or job.steps "
        "coupled_loss=False to accept that"
    ),
    uncounted="call job.set_loss_denominator(count) before the backward pass",
)
_UNDER_LIBRARY = _Remedies(
    summed="return the mean times the global batch size",
    coupled="pass coupled_loss=True, so that nodes take whole batches, or coupled_loss=False to accept that",
    uncounted="pass coupled_loss=True, so that nodes take whole batches",
)


class LossGuard:
    """Examines the first losses of a loop. What its `WorkPlan` declares is not tested."""

    def __init__(self, model: nn.Module, num_microbatches: int) -> None:
        self._has_denominator = False
        self._check = LossCheck(model, num_microbatches)
        self._num_passes = 0
        self._warnings: set[str] = set()

    def note_denominator(self) -> None:
        """Call when the loop gives the number of items that its loss averages."""
        self._has_denominator = True

    def observe(self, loss: Tensor, num_samples: int, plan: WorkPlan) -> None:
        """Call before the backward pass of a loss over `num_samples` samples.

        Raises:
            StrategyError: If the loss is an undeclared sum, or couples its samples.
        """
        if self._num_passes == NUM_CHECKED_PASSES or loss.is_meta or plan.coupled_loss:
            return
        self._num_passes += 1
        remedies = _UNDER_LIBRARY if plan.is_under_library else _IN_OWN_LOOP

        if plan.loss_reduction is None and not self._has_denominator and self._check.is_sum(loss, num_samples):
            problem = "the loss seems to be a sum over the batch, but the job weights each worker's loss as a mean"
            if not plan.is_under_library:
                raise StrategyError(f"{problem}.\n  {remedies.summed}")
            self._warn_once(f"{problem}; {remedies.summed}")
        if plan.coupled_loss is None and self._check.couples_samples(loss, num_samples):
            raise StrategyError(
                "the loss compares the samples of a batch with each other, so dividing the batch would train another "
                f"model.\n  {remedies.coupled}"
            )
        if not self._has_denominator and self._check.has_varying_count(loss, num_samples):
            self._warn_once(f"{VARYING_COUNT}; {remedies.uncounted}")

    def _warn_once(self, message: str) -> None:
        if message not in self._warnings:
            self._warnings.add(message)
            warnings.warn(message, RuntimeWarning, stacklevel=1)
