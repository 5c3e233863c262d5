"""Divides a job's global batch among its members, so that unequal devices finish a step together.

Each member measures its speed with a `SpeedMeter` and reports a `Capacity`. `divide` turns these into shares, in every
round of an elastic job, and once in a user's loop on a fixed cluster. This module does not import PyTorch.
"""

from __future__ import annotations

import heapq
import itertools
import math
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from statistics import fmean, median
from typing import SupportsFloat

MIN_SPEEDUP = 1.1
"""Shares change only for this predicted gain, since a new batch size restarts prefetching and may recompile."""

WARM_STEPS = 20
"""Fewer steps say little about a node, since their samples may be long, and its share may not yet suit it."""

SAME_SPEED = 1.05
"""Speeds and times that differ by less than this factor are taken to be equal."""

_MAX_TURNS = 12
_MIN_MEASURED_STEPS = 5
_SPEED_ERROR = 0.02  # the relative standard error at which a measurement has enough steps
_CHANGE_SIGMAS = 4
_STALL_FACTOR = 5
_CLEARLY_NOISIER = 1.5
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


def take_turns(
    shares: Sequence[int], capacities: Sequence[Capacity], *, unit: int, looks_ahead: bool
) -> list[list[int]]:
    """Return the shares of a short cycle of steps, in which the units that `divide` had to round go to each in turn.

    Each such unit goes to the member that would finish it first, counting what it has had in the earlier steps. With
    look-ahead, a member catches up in its next step. Without, all wait for it, so no step may be longer than `shares`.

    Example:
        >>> take_turns([3, 3, 2], [Capacity()] * 3, unit=1, looks_ahead=True)
        [[3, 3, 2], [3, 2, 3], [2, 3, 3]]
    """
    if sum(shares) % unit or sum(map(bool, shares)) < 2:
        return [list(shares)]
    num_units = sum(shares) // unit
    speeds = estimated_speeds(capacities)
    total_speed = sum(itertools.compress(speeds, shares))
    longest = math.inf if looks_ahead else SAME_SPEED * _step_seconds(shares, speeds)
    fewest, most = [], []
    for share, capacity, speed in zip(shares, capacities, speeds, strict=True):
        exact = num_units * speed / total_speed
        fewest.append(min(share // unit, max(math.floor(exact), math.ceil(capacity.minimum / unit))))
        limit = min(math.ceil(exact) * unit, longest * speed, capacity.maximum or math.inf)
        most.append(share and int(max(share, limit)) // unit)

    turns = []
    totals = [0] * len(shares)
    seconds = []  # per step, of the cycle that would end with each turn
    for count in range(1, _MAX_TURNS + 1):
        before = totals
        totals = [total + units for total, units in zip(before, fewest, strict=True)]
        limits = [total + units for total, units in zip(before, most, strict=True)]
        _add_remaining_units(totals, count * num_units, speeds, limits)
        turns.append([(total - earlier) * unit for total, earlier in zip(totals, before, strict=True)])
        seconds.append(_step_seconds(totals, speeds) / count)
    if seconds[0] <= SAME_SPEED * min(seconds):
        return turns[:1]
    return turns[: 1 + next(index for index, each in enumerate(seconds) if each <= (1 + _SPEED_ERROR) * min(seconds))]


def predicted_speedup(previous: Sequence[int], shares: Sequence[int], capacities: Sequence[Capacity]) -> float:
    """Return how many times as fast a step is with `shares`. It is infinite if the `previous` ones are not valid."""
    if sum(previous) != sum(shares) or not can_keep(previous, capacities):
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


def can_keep(shares: Sequence[int], capacities: Sequence[Capacity]) -> bool:
    """Return whether `shares` are within the limits of these members."""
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
    relative_length: float
    stopwatch: SupportsFloat

    @cached_property
    def seconds(self) -> float:
        return float(self.stopwatch)


class SpeedMeter:
    """Estimates a member's speed from its last five steps, or from its last second if that has more.

    If samples differ in length, it takes as many more as their noise requires, back to the last change of the speed.
    Long samples count for more, unless the times show that their length does not matter.
    The first step includes the warm-up, and is ignored. So is the slowest recent step, so that a single pause does not
    move the shares, while regular throttling does.

    A standby member cannot be measured. Its estimate rises with every step that it skips, until it gets a share and is
    measured again. The slower it was, the later that happens.
    """

    def __init__(self) -> None:
        self._steps: deque[_TimedStep] = deque(maxlen=_MAX_MEASURED_STEPS)
        self._is_warm = False
        self._standby_steps = 0

    def add(self, samples: int, seconds: SupportsFloat, relative_length: float = 1.0) -> None:
        """Record a step, with 0 `samples` on standby. `seconds` must not include waiting for other members.

        It may be a `Stopwatch` of work that a GPU is still doing, since only `speed` reads it.
        `relative_length` is that of `Microbatch`.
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
        self._steps.append(_TimedStep(samples, relative_length, seconds))

    def skip(self, steps: int) -> None:
        """Record `steps` steps on standby."""
        self._standby_steps += steps

    @property
    def speed(self) -> float | None:
        """Samples per second, or None before the second step."""
        steps = [step for step in reversed(self._steps) if step.seconds > 0]
        if not steps:
            return None
        work = [step.samples * step.relative_length or step.samples for step in steps]
        logs = [math.log(step.seconds / amount) for step, amount in zip(steps, work, strict=True)]
        if any(step.relative_length != 1 for step in steps):
            by_samples = [math.log(step.seconds / step.samples) for step in steps]
            if _CLEARLY_NOISIER * _noise(by_samples) < _noise(logs):
                work, logs = [step.samples for step in steps], by_samples

        totals = itertools.accumulate(step.seconds for step in steps)
        count = max(_num_steps_to_average(logs), 1 + sum(total < _MIN_MEASURED_SECONDS for total in totals))
        recent = sorted(range(len(steps))[:count], key=logs.__getitem__)
        stalled = logs[recent[len(recent) // 2]] + math.log(_STALL_FACTOR)
        recent = [index for index in recent[:-1] if logs[index] < stalled] or recent
        measured = sum(work[index] for index in recent) / sum(steps[index].seconds for index in recent)
        return measured * (1 + self._standby_steps / WAIT_PER_TRIAL_COST)


def _noise(values: Sequence[float]) -> float:
    """Return about the standard deviation of their noise, which a lasting change hardly moves."""
    return median([abs(one - other) for one, other in itertools.pairwise(values)] or [0.0])


def _num_steps_to_average(log_seconds: Sequence[float]) -> int:
    """Return how many of the steps, newest first, give a precise mean that the newest ones do not contradict."""
    noise = _noise(log_seconds)
    needed = min(len(log_seconds), math.ceil((noise / _SPEED_ERROR) ** 2))
    count = _MIN_MEASURED_STEPS
    while count < needed:
        longer = min(2 * count, needed)
        change = median(log_seconds[:count]) - median(log_seconds[count:longer])
        if abs(change) > _CHANGE_SIGMAS * noise * math.sqrt(1 / count + 1 / (longer - count)):
            break
        count = longer
    return count
