"""Validation of the per-worker batch weights that users pass to `attach`."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist

from geartrain.common.devices import float64_device
from geartrain.common.errors import RunError
from geartrain.core.context import Context

WEIGHT_SUM_TOLERANCE = 1e-6
"""Tolerance for float32 rounding when checking that the workers' fractions of the global batch sum to 1."""


class ValidatedBatchWeight:
    """Caches this worker's fraction of the global batch and checks that all fractions sum to 1.

    The check costs an 8-byte all-gather per step.

    Args:
        get_weight: Returns this worker's fraction in [0, 1]. Called once per step.
        ctx: This rank's context.
    """

    def __init__(self, get_weight: Callable[[], float], ctx: Context) -> None:
        self._get_weight = get_weight
        self._ctx = ctx
        self._cached_weight: float | None = None
        self._group: dist.ProcessGroup | None = None

    def __call__(self) -> float:
        if self._cached_weight is None:
            self._cached_weight = _float_or_nan(self._get_weight())
        return self._cached_weight

    def check_sums_to_one(self, step: int) -> None:
        """Raise `RunError` on all workers unless their fractions of the global batch sum to 1. Call once per step."""
        local_weight = self()
        self._cached_weight = None
        if self._ctx.uses_meta_tensors:
            return
        weights = self._all_gather_weights(local_weight)
        total = math.nan
        if all(math.isfinite(weight) for weight in weights):  # `fsum` raises for infinities of both signs
            total = math.fsum(weights)
        if min(weights) >= 0 and abs(total - 1) <= WEIGHT_SUM_TOLERANCE:
            return
        weights_text = ", ".join(f"{weight:.6g}" for weight in weights)
        raise RunError(
            f"the batch weights of the workers are {weights_text}, which add up to "
            f"{total:.6g}; they must be 0 or more and add up to 1.\n"
            "  let batch_weight return the samples of this worker divided by those of all workers in the same step",
            rank=self._ctx.rank,
            step=step,
        )

    def _all_gather_weights(self, local_weight: float) -> list[float]:
        if self._ctx.num_workers == 1:
            return [local_weight]
        # Use a separate group so that this does not queue behind the strategy's in-flight collectives.
        if self._group is None:
            self._group = self._ctx.group(range(self._ctx.num_workers))
        device = float64_device(self._ctx.device)
        sent = torch.tensor([local_weight], dtype=torch.float64, device=device)
        gathered = [torch.empty_like(sent) for _ in range(self._ctx.num_workers)]
        dist.all_gather(gathered, sent, group=self._group)
        weights: list[float] = torch.cat(gathered).tolist()
        return weights


def _float_or_nan(value: Any) -> float:
    """Convert a user's batch weight to a float, or to NaN if it is invalid, so that all workers reject it together."""
    try:
        return float(value)
    except (TypeError, ValueError):
        return math.nan
