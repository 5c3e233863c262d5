"""The hint of `auto` for a link that is too thin even for four bits: a setting of `local_sgd`, and what it costs.

In that setting, fragments of the model take turns on the link in two bits per weight, while the replicas train on.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

from geartrain.auto.rule import MIN_GAIN
from geartrain.common.units import format_time

_TWO_BIT_RATIO = 2.25 / 4.25  # with the scales of the blocks
_MAX_FRAGMENTS = 32
_MAX_DELAY = 128
_MIN_PERIODS = 8  # in a run; the cost of fewer was not measured
_ASSUMED_STEPS = 1024

# Fitted to a transformer and a batch-norm network, with 2 to 16 replicas, periods of 2 to 128 steps, and runs of 96 to
# 1,280 steps. On four models, all extra steps lay between the two multiples of their estimates.
_MIN_STALENESS = 2
_STALENESS_PER_DELAY = 3
_HALF_LOST_STALENESS = 100
_MIN_COST_RATIO = 0.4
_MAX_COST_RATIO = 3.2


@dataclass(frozen=True, kw_only=True)
class LocalSteps:
    """A setting of `local_sgd` that hides the link. `str` gives the hint.

    Attributes:
        delay: The steps for which each fragment is in flight.
        step_time: Seconds per step.
    """

    fragments: int
    delay: int
    replicas: int
    step_time: float

    @property
    def period(self) -> int:
        return self.fragments * self.delay

    @property
    def strategy(self) -> str:
        """The text to pass as the strategy."""
        fragments = f"fragments={self.fragments},split_tensors=true," if self.fragments > 1 else ""
        return f"local_sgd:period={self.period},{fragments}delay={self.delay},codec=int2"

    @property
    def extra_steps(self) -> float:
        """The expected further steps to the final loss of exact training, as a fraction of that training's steps."""
        # With an endless period, a replica learns only from its own samples. A delay of one step cost nothing.
        staleness = _MIN_STALENESS + self.period + _STALENESS_PER_DELAY * (self.delay - 1)
        return (self.replicas - 1) * staleness / (staleness + _HALF_LOST_STALENESS)

    @property
    def step_factor_range(self) -> tuple[float, float]:
        """The optimistic and the pessimistic number of steps, as multiples of those of exact training."""
        return 1 + _MIN_COST_RATIO * self.extra_steps, 1 + _MAX_COST_RATIO * self.extra_steps

    def __str__(self) -> str:
        low, high = self.step_factor_range
        return (
            f"{self.strategy} would take about {format_time(self.step_time)} a step on {self.replicas} workers, but "
            f"trains a worse model: it needs {low:.2f} to {high:.2f} times the steps for the same loss"
        )


def suggest_local_steps(
    *, compute: float, transfer: float, latency: float, replicas: int, steps: int | None, time_to_beat: float
) -> LocalSteps | None:
    """Return the mildest setting that hides the link, or None unless it reaches the same loss much sooner.

    Args:
        compute: The seconds of a step without any exchange.
        transfer, latency: The seconds of a four-bit round that depend on its bytes, and those that do not.
        steps: The length of the run, if it is known.
        time_to_beat: The seconds in which the choice of `auto` makes the progress of one exact step.
    """
    settings = []
    for delay in range(1, _MAX_DELAY + 1):
        seconds_per_fragment = delay * compute - latency
        if seconds_per_fragment <= 0:
            continue
        fragments = max(math.ceil(_TWO_BIT_RATIO * transfer / seconds_per_fragment), math.ceil(2 / delay))
        setting = LocalSteps(fragments=fragments, delay=delay, replicas=replicas, step_time=compute)
        if fragments <= _MAX_FRAGMENTS and _MIN_PERIODS * setting.period <= (steps or _ASSUMED_STEPS):
            settings.append(setting)
    best = min(settings, key=lambda setting: setting.extra_steps, default=None)
    if best is None or MIN_GAIN * compute * (1 + best.extra_steps) > time_to_beat:
        return None
    return best
