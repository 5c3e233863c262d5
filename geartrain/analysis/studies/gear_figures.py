"""Gears of one worker each on free wires: seconds and bytes of a revolution, and the speed that balances them."""

from __future__ import annotations


def two_gears(*, forward: float, backward: float, top: float, ratio: int) -> float:
    """T = a_f + max(R (a_f + a_b), R b) + a_b: seconds of a revolution of two gears, streaming, on free wires.

    Args:
        forward, backward: a_f and a_b, seconds of the bottom gear for a micro-batch.
        top: b, of the top gear, forward and backward.
        ratio: R.
    """
    return forward + max(ratio * (forward + backward), ratio * top) + backward


def balanced_speed(*, bottom: float, top: float, bottom_workers: int = 1, top_workers: int = 1) -> int:
    """R* = max(1, round((a/n_A) / (b/n_B)))."""
    return max(1, round((bottom / bottom_workers) / (top / top_workers)))


def mesh_bytes(*, activation: float, ratio: int) -> float:
    """2 R h: bytes that cross a mesh in a revolution, both ways together, between gears of one worker each."""
    return 2 * ratio * activation
