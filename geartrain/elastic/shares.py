"""Divides a job's global batch among its members, so that unequal devices finish a step together.

Each member measures its speed with a `SpeedMeter` and reports a `Capacity`. `divide` turns these into shares, in every
round of an elastic job, and once in a user's loop on a fixed cluster. This module does not import PyTorch.
"""

from __future__ import annotations

import heapq
import math
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from statistics import fmean
from typing import SupportsFloat

MIN_SPEEDUP = 1.1
"""Shares change only for this predicted gain, since a new batch size restarts prefetching and may recompile."""

_MIN_MEASURED_STEPS = 5
_MIN_MEASURED_SECONDS = 1.0
_MAX_MEASURED_STEPS = 200

WAIT_PER_TRIAL_COST = 50
"""A node on standby waits this many times as long as trying it again will delay the job, which so loses 2 % at most."""


@dataclass(frozen=True, kw_only=True)
class Capacity:
    """What one member can contribute to a step.

    Attributes:
        speed: Samples per second, or None if it has not been measured yet.
        minimum: The smallest useful share, such as one sample for each of the member's workers.
        maximum: The largest share, or None if the member can accumulate gradients.
        local_samples: The size of the member's own dataset, if the data is local to each member.
        needs_share: Whether it gets its minimum however slow it is.
    """

    speed: float | None = None
    minimum: int = 1
    maximum: int | None = None
    local_samples: int | None = None
    needs_share: bool = False


def divide(
    batch: int,
    capacities: Sequence[Capacity],
    *,
    unit: int = 1,
    previous: Sequence[int] | None = None,
    allow_standby: bool = True,
) -> list[int]:
    """Return each member's number of samples of a global batch, such that the last one finishes as early as possible.

    A member that would get less than its minimum gets 0, and stands by. Local data is divided by the sizes of the
    datasets instead of by speed. The shares add up to `batch`, unless the members' maxima do not allow that.

    Args:
        capacities: The members, of which the earlier ones win ties.
        unit: Shares are multiples of this, for a loss that couples the samples of a micro-batch. If it does not
            divide `batch`, the last share ends with a smaller micro-batch.
        previous: The current shares of the same members. They are kept unless new ones are clearly faster.
        allow_standby: If False, even the slowest member gets its minimum.

    Example:
        >>> divide(24, [Capacity(speed=100), Capacity(speed=20), Capacity(speed=1)])
        [20, 4, 0]
    """
    if not capacities:
        return []
    has_local_data = all(capacity.local_samples for capacity in capacities)
    if has_local_data:
        # No other member can train on this data, so even a small dataset gets its minimum.
        sizes = [capacity.local_samples or 0 for capacity in capacities]
        return _divide_among_all(batch, capacities, sizes, unit)

    speeds = estimated_speeds(capacities)
    if allow_standby:
        shares = _divide_with_standby(batch, capacities, speeds, unit)
    else:
        shares = _divide_among_all(batch, capacities, speeds, unit)
    if previous is None or predicted_speedup(previous, shares, capacities) >= MIN_SPEEDUP:
        return shares
    return list(previous)


def predicted_speedup(previous: Sequence[int], shares: Sequence[int], capacities: Sequence[Capacity]) -> float:
    """Return how many times as fast a step is with `shares`. It is infinite if the `previous` ones are not valid."""
    if sum(previous) != sum(shares) or not _can_keep(previous, capacities):
        return math.inf
    if list(previous) == list(shares):
        return 1.0
    if all(capacity.local_samples for capacity in capacities):  # their speeds do not matter
        return math.inf
    speeds = estimated_speeds(capacities)
    return _step_seconds(previous, speeds) / _step_seconds(shares, speeds)


def estimated_speeds(capacities: Sequence[Capacity]) -> list[float]:
    """Return the members' speeds. One that has not been measured counts as an average one."""
    measured = [capacity.speed for capacity in capacities if capacity.speed]
    default = fmean(measured) if measured else 1.0
    return [capacity.speed or default for capacity in capacities]


def _divide_with_standby(batch: int, capacities: Sequence[Capacity], speeds: Sequence[float], unit: int) -> list[int]:
    num_units = math.ceil(batch / unit)
    limits = _unit_limits(num_units, capacities, unit)
    reserved = [math.ceil(capacity.minimum / unit) if capacity.needs_share else 0 for capacity in capacities]
    free_units = max(0, num_units - sum(reserved))
    while True:
        total_speed = sum(speed for speed, limit in zip(speeds, limits, strict=True) if limit)
        counts = [0] * len(capacities)
        for member, limit in enumerate(limits):
            if limit:
                proportional = int(free_units * speeds[member] / total_speed)
                counts[member] = min(limit, max(reserved[member], proportional))
        _add_remaining_units(counts, num_units, speeds, limits)
        shares = _to_samples(counts, batch, unit)

        too_small = [member for member, share in enumerate(shares) if 0 < share < capacities[member].minimum]
        if not too_small:
            return shares
        # Only one at a time, because its samples may lift the others above their minimum.
        standby = min(reversed(too_small), key=lambda member: shares[member] / capacities[member].minimum)
        limits[standby] = 0


def _divide_among_all(batch: int, capacities: Sequence[Capacity], weights: Sequence[float], unit: int) -> list[int]:
    num_units = math.ceil(batch / unit)
    limits = _unit_limits(num_units, capacities, unit)
    counts = [0] * len(capacities)
    for member, capacity in enumerate(capacities):
        needed = math.ceil(capacity.minimum / unit)
        if needed <= min(limits[member], num_units - sum(counts)):
            counts[member] = needed
        else:
            limits[member] = 0
    _add_remaining_units(counts, num_units, weights, limits)
    return _to_samples(counts, batch, unit)


def _unit_limits(num_units: int, capacities: Sequence[Capacity], unit: int) -> list[int]:
    limits = []
    for capacity in capacities:
        if capacity.minimum > num_units * unit:
            limits.append(0)
        elif capacity.maximum is None:
            limits.append(num_units)
        else:
            limits.append(capacity.maximum // unit)
    return limits


def _add_remaining_units(counts: list[int], num_units: int, speeds: Sequence[float], limits: Sequence[int]) -> None:
    """Add each unit that is not yet in `counts` to the member that would finish it first."""
    finish_times = [((count + 1) / speeds[member], member) for member, count in enumerate(counts)]
    heapq.heapify(finish_times)
    remaining = num_units - sum(counts)
    while remaining and finish_times:
        _, member = heapq.heappop(finish_times)
        if counts[member] < limits[member]:
            counts[member] += 1
            remaining -= 1
            heapq.heappush(finish_times, ((counts[member] + 1) / speeds[member], member))


def _to_samples(counts: Sequence[int], batch: int, unit: int) -> list[int]:
    shares = []
    remaining = batch
    for count in counts:
        share = min(count * unit, remaining)
        shares.append(share)
        remaining -= share
    return shares


def _can_keep(shares: Sequence[int], capacities: Sequence[Capacity]) -> bool:
    if len(shares) != len(capacities):
        return False
    for share, capacity in zip(shares, capacities, strict=True):
        if share == 0 and capacity.speed is None and capacity.maximum != 0:  # it needs samples to be measured
            return False
        if share < capacity.minimum and (share > 0 or capacity.needs_share):
            return False
        if capacity.maximum is not None and share > capacity.maximum:
            return False
    return True


def _step_seconds(shares: Sequence[int], speeds: Sequence[float]) -> float:
    return max(share / speed for share, speed in zip(shares, speeds, strict=True))


@dataclass(frozen=True)
class _TimedStep:
    samples: int
    stopwatch: SupportsFloat

    @cached_property
    def seconds(self) -> float:
        return float(self.stopwatch)


class SpeedMeter:
    """Estimates a member's speed from its last five steps, or from its last second if that has more.

    The first step includes the warm-up, and is ignored. So is the slowest recent step, so that a single pause does not
    move the shares, while regular throttling does.

    A standby member cannot be measured. Its estimate rises with every step that it skips, until it gets a share and is
    measured again. The slower it was, the later that happens.
    """

    def __init__(self) -> None:
        self._steps: deque[_TimedStep] = deque(maxlen=_MAX_MEASURED_STEPS)
        self._is_warm = False
        self._standby_steps = 0

    def add(self, samples: int, seconds: SupportsFloat) -> None:
        """Record a step, with 0 `samples` on standby. `seconds` must not include waiting for other members.

        It may be a `Stopwatch` of work that a GPU is still doing, since only `speed` reads it.
        """
        if samples == 0:
            self._standby_steps += 1
            return
        if not self._is_warm:
            self._is_warm = True
            return
        if self._standby_steps:
            self._steps.clear()
            self._standby_steps = 0
        self._steps.append(_TimedStep(samples, seconds))

    def skip(self, steps: int) -> None:
        """Record `steps` steps on standby."""
        self._standby_steps += steps

    @property
    def speed(self) -> float | None:
        """Samples per second, or None before the second step."""
        recent: list[_TimedStep] = []
        seconds = 0.0
        for step in reversed(self._steps):
            if len(recent) >= _MIN_MEASURED_STEPS and seconds >= _MIN_MEASURED_SECONDS:
                break
            if step.seconds > 0:
                recent.append(step)
                seconds += step.seconds
        if not recent:
            return None
        if len(recent) > 1:
            recent.remove(max(recent, key=lambda step: step.seconds / step.samples))
        measured = sum(step.samples for step in recent) / sum(step.seconds for step in recent)
        return measured * (1 + self._standby_steps / WAIT_PER_TRIAL_COST)
