"""Cycle time, traffic and balanced ratio of gear training, with one worker per gear and ideal links."""

from __future__ import annotations


def two_gear_cycle_time(*, forward: float, backward: float, top: float, ratio: int) -> float:
    """Return the seconds per cycle of two streaming gears (stages) with zero communication cost.

        T = a_f + max(R (a_f + a_b), R b) + a_b

    Args:
        forward, backward: a_f and a_b, the bottom gear's seconds per micro-batch.
        top: b, the top gear's forward and backward time.
        ratio: R, the gear ratio.
    """
    return forward + max(ratio * (forward + backward), ratio * top) + backward


def balanced_ratio(*, bottom: float, top: float, bottom_workers: int = 1, top_workers: int = 1) -> int:
    """Return the gear ratio that balances two pipeline stages, rounded and at least 1.

    It is the bottom stage's compute time per worker divided by that of the top stage.
    """
    return max(1, round((bottom / bottom_workers) / (top / top_workers)))


def boundary_bytes(*, activation: float, ratio: int) -> float:
    """Return the bytes that two single-worker stages exchange per cycle: `ratio` activations and their gradients."""
    return 2 * ratio * activation
