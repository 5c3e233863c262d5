"""Measurement budgets that bound the repeats, sizes and duration of calibration benchmarks."""

from __future__ import annotations

from dataclasses import dataclass

import torch

from geartrain.training.core.context import Context

KiB, MiB = 2**10, 2**20


@dataclass(frozen=True, kw_only=True)
class MeasurementBudget:
    """Limits on the repeats, sizes and duration of calibration benchmarks.

    Args:
        pings: Maximum number of ping-pongs per ordered rank pair.
        messages: Number of large messages per ordered pair.
        repeats: Maximum repeats of a collective or operation.
        seconds: Target duration of one large message, and of all repeats of one benchmark.
        max_message_bytes: Size of the largest point-to-point message.
        max_matmul_size: Rows of the largest square matmul.
        exact: Whether times are deterministic. Each benchmark then runs once, at the largest size.
    """

    pings: int
    messages: int
    repeats: int
    seconds: float
    max_message_bytes: int
    max_matmul_size: int
    exact: bool = False

    def repeats_for(self, seconds: float, max_repeats: int) -> int:
        """Return the repeat count for a benchmark that takes `seconds`: at least 3, or 1 if `exact`."""
        if self.exact:
            return 1
        return max(3, min(max_repeats, int(self.seconds / max(seconds, 1e-9))))


DEFAULT_BUDGET = MeasurementBudget(
    pings=1000, messages=8, repeats=20, seconds=0.2, max_message_bytes=256 * MiB, max_matmul_size=8192
)
QUICK_BUDGET = MeasurementBudget(
    pings=200, messages=5, repeats=5, seconds=0.1, max_message_bytes=32 * MiB, max_matmul_size=2048
)
EXACT_BUDGET = MeasurementBudget(
    pings=1, messages=1, repeats=1, seconds=0.0, max_message_bytes=64 * MiB, max_matmul_size=8192, exact=True
)
"""Budget for a virtual clock, where one repeat is enough."""


def synchronize_rank_device(ctx: Context) -> None:
    """Wait for all queued work on this rank's device. Call this before reading the clock."""
    if ctx.device.type == "cuda":
        torch.cuda.synchronize(ctx.device)
