"""The rule of `auto`: which exchanges it considers for a link, what each costs in quality, and which one it takes.

Besides compressed gradients, it considers one *stream*. That is `local_sgd` whose fragments take turns on the link, in
two bits per weight, while the workers continue to train. Its period is about the link's time for the whole model.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace

from geartrain.auto.drift_deadline import DriftDeadline
from geartrain.core.strategy import Strategy
from geartrain.simulator.step_cost import Cost
from geartrain.strategies.data_parallel.ddp import DDP
from geartrain.strategies.local.local_sgd import LocalSGD

GRADIENT_STEP_FACTORS = {"bf16": 1.0, "int8": 1.0, "int4": 1.05, "low_rank": 1.25}
"""The codecs of gradients, mildest first, and the steps that each needs as a multiple of those of exact training.

They were measured on a CNN and a small transformer, and are those of the model that suffered more, rounded up.
"""

FALLBACK = DDP(codec="int4")
"""The exchange for replicas that drift too far apart during local steps."""

MIN_GAIN = 1.25
"""How many times as fast an inexact candidate must be expected to be."""

TOLERANCE = 1.1
"""A milder candidate is preferred even if it takes this many times as long."""

MIN_PERIODS = 8
"""A run must have this many periods. The cost of fewer was not measured."""

MAX_PERIOD = 512
MAX_FRAGMENTS = 32

ASSUMED_STEPS = 1024
"""The length of a run that has not stated it."""

_MIN_COST_RATIO = 0.4
_MAX_COST_RATIO = 3.2
"""In the benchmark `auto`, all extra steps and loss increases lay between these multiples of their estimates."""

_LOW_RANK = 4
_MIN_STEP_TIME = 1e-9

# Fitted to the transformer and the batch-norm network of the benchmark `auto`, with 2 to 16 replicas, periods of 2 to
# 128 steps, and runs of 96 to 1,280 steps.
_MIN_STALENESS = 2
_STALENESS_PER_DELAY = 3
_HALF_LOST_STALENESS = 100
_SHORT_RUN_STEPS = 320
_SHORT_RUN_SLOPE = 0.15
_LONG_RUN_SLOPE = 0.09
_SLOPE_EXPONENT = 0.35

Predict = Callable[[Strategy], Cost | None]
"""Returns the cost of a step with the given exchange between the replicas, or None if the job cannot run it."""


# --- the cost in quality ---


def step_factor(exchange: Strategy, *, replicas: int) -> float:
    """Return the expected steps to the final loss of exact training, as a multiple of that training's steps.

    Args:
        exchange: An exact strategy, or one of `exchange_candidates`.
        replicas: The number of data-parallel replicas.
    """
    if replicas == 1 or exchange.effect == "exact":
        return 1.0
    if isinstance(exchange, LocalSGD):
        return _local_step_factor(exchange.period, exchange.delay, replicas)
    assert isinstance(exchange, DDP), "there are no other candidates"
    return GRADIENT_STEP_FACTORS[str(exchange.codec)]


def loss_increase(exchange: Strategy, *, steps: int | None, replicas: int) -> float:
    """Return how much higher the final held-out loss is expected to be than that of exact training: 0.02 is 2 %.

    The run ends like an exact one with `step_factor` times fewer steps. That matters less in a long run, whose loss
    curve is flatter. `steps` is None if the length is not known.
    """
    return loss_increase_at(step_factor(exchange, replicas=replicas), steps=steps)


def loss_increase_at(factor: float, *, steps: int | None) -> float:
    """Return the `loss_increase` of an exchange whose `step_factor` is `factor`."""
    slope = _SHORT_RUN_SLOPE * (_SHORT_RUN_STEPS / (steps or ASSUMED_STEPS)) ** _SLOPE_EXPONENT
    slope = min(max(slope, _LONG_RUN_SLOPE), _SHORT_RUN_SLOPE)  # the range that was measured
    return slope * math.log(factor)


def step_factor_range(factor: float) -> tuple[float, float]:
    """Return the optimistic and the pessimistic end of an expected `step_factor`."""
    extra_steps = factor - 1
    return 1 + _MIN_COST_RATIO * extra_steps, 1 + _MAX_COST_RATIO * extra_steps


def loss_increase_range(increase: float) -> tuple[float, float]:
    """Return the optimistic and the pessimistic end of an expected `loss_increase`."""
    return _MIN_COST_RATIO * increase, _MAX_COST_RATIO * increase


def has_step_factor(exchange: Strategy) -> bool:
    """Return whether the rule covers `exchange`. A resumed run may have a codec that was chosen by hand."""
    if exchange.effect == "exact" or isinstance(exchange, LocalSGD):
        return True
    return isinstance(exchange, DDP) and str(exchange.codec) in GRADIENT_STEP_FACTORS


def _local_step_factor(period: int, delay: int, replicas: int) -> float:
    """With an endless period, a replica learns only from its own samples, and needs `replicas` times the steps."""
    # A delay of one step cost nothing in our runs.
    staleness = _MIN_STALENESS + period + _STALENESS_PER_DELAY * max(0, delay - 1)
    return 1 + (replicas - 1) * staleness / (staleness + _HALF_LOST_STALENESS)


# --- the candidates ---


def exchange_candidates(
    predict: Predict, *, steps: int | None, replicas: int, deadline: DriftDeadline | None = None
) -> list[Strategy]:
    """Return the inexact exchanges, mildest first: compressed gradients, and the stream that suits the link."""
    candidates: list[Strategy] = []
    for codec in GRADIENT_STEP_FACTORS:
        candidates.append(DDP(codec=codec, rank=_LOW_RANK if codec == "low_rank" else None))
    stream = size_stream(predict, steps=steps, replicas=replicas, deadline=deadline)
    if stream is not None:
        candidates.append(stream)
    return candidates


def size_stream(
    predict: Predict, *, steps: int | None, replicas: int, deadline: DriftDeadline | None = None
) -> LocalSGD | None:
    """Return the stream with the shortest expected time to final quality, or None if the job cannot use one.

    Predicting every schedule would be too slow. So this predicts the model in one fragment, which gives the time of
    the payload, and then in many, which gives the latency of a round.
    """
    steps = steps or ASSUMED_STEPS
    periods = list(range(2, min(MAX_PERIOD, steps // MIN_PERIODS) + 1))
    if deadline is not None:
        periods = [period for period in periods if deadline.allows(period)]
    if not periods:
        return None
    cost = _predict_blocking(predict, period=MAX_PERIOD, fragments=1)
    frequent = _predict_blocking(predict, period=2, fragments=1)
    if cost is None or frequent is None:
        return None
    # A cost counts a round's arithmetic and copies as compute. Two periods separate them from the step itself.
    blocking = (_busy_time(frequent) - _busy_time(cost)) / (1 / 2 - 1 / MAX_PERIOD)
    times = _PeriodTimes(
        step=_busy_time(cost) - blocking / MAX_PERIOD,
        transfer=MAX_PERIOD * cost.exposed_communication,
        blocking=blocking,
    )
    schedule = _best_schedule(times, periods, steps, replicas)
    if schedule.fragments == 1:
        return schedule.strategy()

    split = _predict_blocking(predict, period=MAX_PERIOD, fragments=schedule.fragments)
    if split is None:
        return None
    steps_per_added_round = MAX_PERIOD / (schedule.fragments - 1)
    times = replace(
        times,
        transfer_per_round=steps_per_added_round * max(0.0, split.exposed_communication - cost.exposed_communication),
        blocking_per_round=steps_per_added_round * max(0.0, _busy_time(split) - _busy_time(cost)),
    )
    return _best_schedule(times, periods, steps, replicas).strategy()


def with_period(stream: LocalSGD, period: int) -> LocalSGD:
    """Return `stream` with a shorter period. The workers then wait for whatever the link cannot carry in time."""
    fragments = min(stream.fragments, period)
    delay = min(stream.delay, period // fragments)
    if period == 1:  # the replicas are then equal after every step
        delay = 0
    return replace(stream, period=period, fragments=fragments, split_tensors=fragments > 1, delay=delay)


@dataclass(frozen=True, kw_only=True)
class _Schedule:
    """The options of `local_sgd` that depend on the link."""

    period: int
    fragments: int
    delay: int

    def strategy(self) -> LocalSGD:
        return LocalSGD(
            period=self.period,
            fragments=self.fragments,
            split_tensors=self.fragments > 1,
            delay=self.delay,
            codec="int2",
        )


@dataclass(frozen=True, kw_only=True)
class _PeriodTimes:
    """What the parts of a period take, in seconds.

    Attributes:
        step: One local step.
        transfer: The exchange of the whole model, which steps can overlap.
        blocking: The work that they cannot overlap, such as the codec's.
        transfer_per_round, blocking_per_round: What each further fragment adds to those.
    """

    step: float
    transfer: float
    blocking: float
    transfer_per_round: float = 0.0
    blocking_per_round: float = 0.0

    def round_transfer(self, fragments: int) -> float:
        """Return the time for which one of `fragments` fragments is in flight."""
        return (self.transfer + (fragments - 1) * self.transfer_per_round) / fragments

    def run_time(self, schedule: _Schedule, steps: int) -> float:
        """Return the time of a run, which ends with an exchange that no step overlaps."""
        fragments = schedule.fragments
        transfer = self.round_transfer(fragments)
        exposed = fragments * max(0.0, transfer - schedule.delay * self.step)
        blocking = self.blocking + (fragments - 1) * self.blocking_per_round
        return steps * (self.step + (exposed + blocking) / schedule.period) + fragments * transfer


def _predict_blocking(predict: Predict, *, period: int, fragments: int) -> Cost | None:
    return predict(_Schedule(period=period, fragments=fragments, delay=0).strategy())


def _busy_time(cost: Cost) -> float:
    """Return the seconds of a step that no delay can hide."""
    return cost.step_time - cost.exposed_communication


def _best_schedule(times: _PeriodTimes, periods: Sequence[int], steps: int, replicas: int) -> _Schedule:
    def time_to_quality(schedule: _Schedule) -> float:
        return times.run_time(schedule, steps) * _local_step_factor(schedule.period, schedule.delay, replicas)

    return min(_schedules(times, periods), key=time_to_quality)


def _schedules(times: _PeriodTimes, periods: Sequence[int]) -> Iterator[_Schedule]:
    """Yield the schedules whose rounds start at equal intervals."""
    for fragments in range(1, MAX_FRAGMENTS + 1):
        steps_in_flight = times.round_transfer(fragments) / max(times.step, _MIN_STEP_TIME)
        delays = sorted({1, math.floor(steps_in_flight), math.ceil(steps_in_flight)})
        for period in periods:
            if period % fragments:
                continue
            for delay in delays:
                yield _Schedule(period=period, fragments=fragments, delay=min(delay, period // fragments))


# --- the choice ---


@dataclass(frozen=True, kw_only=True)
class Estimate:
    """What the rule knows of a candidate that the task can run, and that fits in memory.

    Attributes:
        step_time: Predicted seconds per step.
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
        """Return whether this should gain `MIN_GAIN` over an exact step, and does not lose at the pessimistic end."""
        _, pessimistic_factor = step_factor_range(self.step_factor)
        return MIN_GAIN * self.time_to_target <= exact_time and pessimistic_factor * self.step_time <= exact_time


def choose(estimates: Sequence[Estimate]) -> int:
    """Return the index of the candidate to train with.

    Args:
        estimates: In order of preference. At least one is exact.

    Example:
        >>> lossy = Estimate(step_time=1.0, step_factor=1.5, is_exact=False)
        >>> choose([Estimate(step_time=2.5), lossy]), choose([Estimate(step_time=2.7), lossy])
        (0, 1)
    """
    exact = [estimate for estimate in estimates if estimate.is_exact]
    exact_time = min(estimate.time_to_target for estimate in exact)
    worthwhile = [estimate for estimate in estimates if estimate.beats(exact_time)]
    candidates = worthwhile or exact
    shortest_time = min(estimate.time_to_target for estimate in candidates)
    preferred = next(estimate for estimate in candidates if estimate.time_to_target <= TOLERANCE * shortest_time)
    return estimates.index(preferred)
