"""Measurement budgets that bound the repeats, sizes and duration of calibration benchmarks."""

from __future__ import annotations

from dataclasses import dataclass

import torch

from geartrain.core.context import Context

KiB = 2**10
MiB = 2**20


@dataclass(frozen=True, kw_only=True)
class MeasurementBudget:
    """Limits on the repeats, sizes and duration of calibration benchmarks.

    Args:
        max_pings: Maximum number of ping-pongs per ordered rank pair.
        num_large_messages: Number of large messages per ordered pair.
        max_repeats: Maximum repeats of a collective or operation.
        target_seconds: Target duration of one large message, and of all repeats of one benchmark.
        max_message_bytes: Size of the largest point-to-point message.
        max_matmul_size: Rows of the largest square matmul.
        is_deterministic: Whether times are deterministic. Each benchmark then runs once, at the largest size.
    """

    max_pings: int
    num_large_messages: int
    max_repeats: int
    target_seconds: float
    max_message_bytes: int
    max_matmul_size: int
    is_deterministic: bool = False

    def repeats_for_duration(self, seconds: float, max_repeats: int) -> int:
        """Return the repeat count for a benchmark that takes `seconds`: at least 3, or 1 if `is_deterministic`."""
        if self.is_deterministic:
            return 1
        return max(3, min(max_repeats, int(self.target_seconds / max(seconds, 1e-9))))


DEFAULT_BUDGET = MeasurementBudget(
    max_pings=1000,
    num_large_messages=8,
    max_repeats=20,
    target_seconds=0.2,
    max_message_bytes=256 * MiB,
    max_matmul_size=8192,
)
QUICK_BUDGET = MeasurementBudget(
    max_pings=200,
    num_large_messages=5,
    max_repeats=5,
    target_seconds=0.1,
    max_message_bytes=32 * MiB,
    max_matmul_size=2048,
)
VIRTUAL_CLOCK_BUDGET = MeasurementBudget(
    max_pings=1,
    num_large_messages=1,
    max_repeats=1,
    target_seconds=0.0,
    max_message_bytes=64 * MiB,
    max_matmul_size=8192,
    is_deterministic=True,
)
"""Benchmark limits for simulated clusters, where times are deterministic and one repetition is enough."""


def synchronize_rank_device(ctx: Context) -> None:
    """Wait for all queued work on this rank's device. Call this before reading the clock."""
    if ctx.device.type == "cuda":
        torch.cuda.synchronize(ctx.device)
