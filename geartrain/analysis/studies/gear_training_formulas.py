"""Time and traffic formulas for gear training, a pipeline whose stages ("gears") update at different rates.

They assume one worker per stage and ideal links.
"""

from __future__ import annotations


def two_gear_cycle_time(*, forward: float, backward: float, top: float, ratio: int) -> float:
    """Return the seconds per cycle of two-stage gear training with streaming and free communication.

        T = a_f + max(R (a_f + a_b), R b) + a_b

    Args:
        forward, backward: a_f and a_b, the seconds per micro-batch of the first (bottom) pipeline stage.
        top: b, the forward plus backward seconds of the second (top) stage.
        ratio: R, the gear ratio: the number of micro-batches sent to the top stage per cycle.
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
