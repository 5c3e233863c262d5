"""Time and traffic formulas for gear training, a pipeline whose stages ("gears") update at different rates.

They assume one worker per stage and ideal links.
"""

from __future__ import annotations


def two_gear_cycle_time(*, forward: float, backward: float, top: float, ratio: int) -> float:
    """Return the seconds per update cycle of two pipeline stages that step at different rates, with free transfers.

        T = a_f + max(R (a_f + a_b), R b) + a_b

    Args:
        forward, backward: a_f and a_b, the seconds per micro-batch of the first (bottom) pipeline stage.
        top: b, the forward plus backward seconds of the second (top) stage.
        ratio: R, the gear ratio: the number of micro-batches sent to the top stage per cycle.
    """
    return forward + max(ratio * (forward + backward), ratio * top) + backward


def fast_steps_per_slow_step(*, bottom: float, top: float, bottom_workers: int = 1, top_workers: int = 1) -> int:
    """Return how many steps the fast pipeline stage should take per step of the slow one, rounded and at least 1.

    It is the bottom stage's compute time per worker divided by that of the top stage.
    """
    return max(1, round((bottom / bottom_workers) / (top / top_workers)))


def stage_boundary_bytes(*, activation: float, ratio: int) -> float:
    """Return the bytes that two pipeline stages exchange for `ratio` batches of activations and their gradients."""
    return 2 * ratio * activation
