"""The rule of `auto`: which exchanges it considers, what each costs in quality, and which one it takes.

    the link costs under 10 % of a step                          exact gradients
    the nodes share one dataset                                  four bits with look-ahead
    each node has its own data, or the extra copies do not fit   four bits, blocking
    even that is slower than fewer nodes                         fewer nodes

That is the table of a fixed cluster. An elastic job also has 16 and 8 bits; see `table.py`. All exchanges keep one
model and one optimizer state. `auto` never takes local steps; see `local_steps.py`.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

from geartrain.core.strategy import Strategy
from geartrain.strategies.data_parallel.ddp import DDP

EXACT = DDP()
BLOCKING = DDP(codec="int4", adaptive_bits=True)
LOOK_AHEAD = DDP(codec="int4", adaptive_bits=True, delay=1, delay_after=60)
"""After 30 steps, look-ahead still cost a transformer 1 % at twice its tuned learning rate, and after 60 nothing."""

TOLERANCE = 1.1
"""A simpler candidate is preferred even if it takes this many times as long."""

MIN_GAIN = 1.25
"""How many times as fast a choice must be that restricts the user's code, or one that is only suggested."""

MIN_SAVED_SECONDS = 5.0
"""A real run does not give up exact gradients to save less than this in all."""

# In `python -m benchmarks look-ahead`, the worst job needs 1.03, 1.05 and 1.14 times the steps on 2, 4 and 16 replicas.
_BLOCKING_EXTRA_STEPS = 0.01
_LOOK_AHEAD_EXTRA_STEPS_PER_DOUBLING = 0.03


def step_factor(exchange: Strategy, *, replicas: int) -> float:
    """Return the expected steps to the final loss of exact training, as a multiple of that training's steps.

    Args:
        exchange: An exact strategy, or `ddp` with four bits.
        replicas: The number of data-parallel replicas.
    """
    if replicas == 1 or exchange.effect == "exact":
        return 1.0
    if exchange.effect == "late":
        return 1 + _LOOK_AHEAD_EXTRA_STEPS_PER_DOUBLING * math.log2(replicas)
    return 1 + _BLOCKING_EXTRA_STEPS


@dataclass(frozen=True, kw_only=True)
class Estimate:
    """What the rule knows of a candidate that the task can run, and that fits in memory.

    Attributes:
        step_time: Predicted or measured seconds per step.
        step_factor: See the function `step_factor`.
        is_exact: Whether it gives the weights of `ddp`.
    """

    step_time: float
    step_factor: float = 1.0
    is_exact: bool = True

    @property
    def time_to_target(self) -> float:
        """The expected seconds for the progress of one exact step."""
        return self.step_time * self.step_factor

    def beats(self, exact_time: float) -> bool:
        """Return whether the step is clearly shorter than an exact one, by more than the further steps cost."""
        return max(TOLERANCE, self.step_factor) * self.step_time < exact_time


def choose(estimates: Sequence[Estimate]) -> int:
    """Return the index of the candidate to train with.

    Args:
        estimates: In order of preference. At least one is exact.

    Example:
        >>> four_bits = Estimate(step_time=1.0, step_factor=1.03, is_exact=False)
        >>> choose([Estimate(step_time=1.09), four_bits]), choose([Estimate(step_time=1.11), four_bits])
        (0, 1)
    """
    exact = [estimate for estimate in estimates if estimate.is_exact]
    exact_time = min(estimate.time_to_target for estimate in exact)
    worthwhile = [estimate for estimate in estimates if estimate.beats(exact_time)]
    candidates = worthwhile or exact
    shortest_time = min(estimate.time_to_target for estimate in candidates)
    preferred = next(estimate for estimate in candidates if estimate.time_to_target <= TOLERANCE * shortest_time)
    return estimates.index(preferred)
