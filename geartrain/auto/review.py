"""How the main node of an elastic job applies the table in `rule.py`, from the times of the job's real rounds.

    1. New members start with four bits, unless the gradients are so small that no link makes an exact round slow.
    2. After a few steps with balanced shares, the other exchange is tried if it may be better. The times then decide.
    3. If the step is still slower than with fewer of these nodes, the others go on standby.

Nothing is measured on the side, and no node waits for a decision: it travels with a commit.
"""

from __future__ import annotations

import logging
import math
from collections import deque
from dataclasses import dataclass
from statistics import fmean, median_low

from geartrain.auto import rule
from geartrain.auto.local_steps import suggest_local_steps
from geartrain.common.job_record import JobRecord
from geartrain.common.units import format_time
from geartrain.core.strategy import Strategy
from geartrain.elastic.admission import MemberTimes, can_take_batch, compute_seconds, shares_one_dataset
from geartrain.elastic.shares import WAIT_PER_TRIAL_COST

logger = logging.getLogger(__name__)

UNKNOWN_LINKS = "the links are not known to be fast"

# All of these are chosen, not measured.
SMALL_GRADIENT_BYTES = 2**20  # under a second at 10 Mbit/s
_MEASURED_ROUNDS = 5
_ROUNDS_IF_OBVIOUS = 2
_RECENT_STEPS = 32
_STEPS_TO_LEAVE = 2
_STEPS_BETWEEN_TRIALS = 200  # a trial of exact gradients costs up to four steps
_CHANGED_LINK_RATIO = 2.0
_GRADIENTS_IN_FREE_MEMORY = 6  # the gradients, two moments, the two copies of look-ahead, and a margin
_ASSUMED_LATENCY = 0.25  # the part of a round that fewer bytes would not shorten

_EXACT_BYTES_RATIO = 32 / 4.25
_GRADIENTS_PER_DOWNLOAD = 3  # the weights and two moments


@dataclass(frozen=True, kw_only=True)
class Limits:
    """What the model and the training loop allow.

    Attributes:
        gradient_bytes: Of one worker.
    """

    gradient_bytes: int
    allows_four_bits: bool
    allows_look_ahead: bool


@dataclass(frozen=True, kw_only=True)
class Decision:
    """The result of a review.

    Attributes:
        exchange: The one to use from now on, or None to keep the current one.
        reason: Why it changes, for the user. Empty if that is not worth a line.
        standby, trial_seconds, recalled: See `Advice`.
    """

    exchange: Strategy | None = None
    reason: str = ""
    standby: tuple[str, ...] = ()
    trial_seconds: float = 0.0
    recalled: tuple[str, ...] = ()


@dataclass(frozen=True, kw_only=True)
class _Step:
    """A step that the main node has begun at the time `start`. `shares` are the samples of each member."""

    index: int
    start: float
    exchange: Strategy
    shares: dict[str, int]


@dataclass(frozen=True, kw_only=True)
class _TimedRound:
    """The exchange of one step, in seconds.

    Attributes:
        duration: From the beginning of the step until its commit.
        interval: Since the previous commit.
        is_steady: Whether the previous step had the same exchange and shares.
    """

    step: _Step
    duration: float
    interval: float
    is_steady: bool

    def link_seconds(self, compute: float) -> float:
        """Return the time of the exchange and its commit. With look-ahead, it may first wait for the previous one."""
        return max(0.0, min(self.duration - compute, self.interval))


@dataclass(frozen=True, kw_only=True)
class _Timing:
    """The typical seconds of a step, of the slowest node's computing, and from there until the commit."""

    step: float
    compute: float
    link: float
    at_step: int


class JobReview:
    """Follows the steps and the commits of a job, and decides on its exchange and its standby nodes.

    All times are on the clock of `JobRecord.time`.
    """

    def __init__(self) -> None:
        self._open_steps = deque[_Step](maxlen=2)
        self._last_commit = 0.0
        self._members = frozenset[str]()
        self._rounds = deque[_TimedRound](maxlen=_MEASURED_ROUNDS)
        self._recent_steps = deque[float](maxlen=_RECENT_STEPS)  # their seconds, with these members
        self._timings: dict[Strategy, _Timing] = {}  # of each exchange, with these members
        self._fast_nodes = frozenset[str]()  # exact gradients were last found to be best among these
        self._member_times = MemberTimes()
        self._last_trial_step = -math.inf  # of exact gradients
        self._has_hinted = False
        self._reported_unhelpful: set[str] = set()  # names. The job tries such nodes again and again

    def begin_step(self, record: JobRecord, index: int, exchange: Strategy, now: float) -> None:
        """Call when the main node begins a step, also if it repeats it."""
        if self._open_steps and (self._open_steps[-1].index == index or exchange != rule.LOOK_AHEAD):
            self._open_steps.clear()
        shares = {member.id: len(member.share) for member in record.members}
        self._open_steps.append(_Step(index=index, start=now, exchange=exchange, shares=shares))

    def review(self, record: JobRecord, exchange: Strategy, limits: Limits) -> Decision:
        """Decide on the record of a commit, or on that of the job's start. `exchange` is the current one."""
        has_new_round = self._add_round(record)
        change = record.exchange_change
        if change is not None and change.step >= record.step:  # the members may already be preparing for it
            return Decision()
        members = frozenset(member.id for member in record.members)
        has_new_members = members != self._members
        if has_new_members:
            self._begin_with(members)
        timing = self._timing(record, exchange) if has_new_round else None
        if len(members) == 1:
            recalled = () if timing is None else self._member_times.add(members, timing.step)
            return Decision(exchange=_exchange_while_alone(record, limits), recalled=recalled)

        four_bits = _four_bit_exchange(record, limits)
        if has_new_members and members <= self._fast_nodes:
            return Decision(exchange=rule.EXACT)
        if has_new_members and limits.gradient_bytes > SMALL_GRADIENT_BYTES:
            return Decision(exchange=four_bits, reason=UNKNOWN_LINKS)
        if exchange not in (rule.EXACT, four_bits):
            verb = "can" if four_bits == rule.LOOK_AHEAD else "cannot"
            return Decision(exchange=four_bits, reason=f"these nodes {verb} exchange during the next step")
        if timing is None:
            return Decision()
        if four_bits != rule.EXACT:
            decision = self._choose_exchange(record, exchange, four_bits, timing)
            is_exact = (decision.exchange or exchange) == rule.EXACT
            self._fast_nodes = members if is_exact else frozenset()
            if decision.exchange is not None:
                return decision
        return self._choose_members(record, exchange, timing)

    # --- measuring ---

    def _add_round(self, record: JobRecord) -> bool:
        """Return False if the commit is not that of a step, or if the members have changed during the step."""
        if not self._open_steps:
            return False
        step = self._open_steps.popleft()
        duration = record.time - step.start
        interval = record.time - self._last_commit
        self._last_commit = record.time
        if step.shares.keys() != {member.id for member in record.members}:
            return False
        if self._rounds and self._rounds[-1].step.shares.keys() != step.shares.keys():
            self._rounds.clear()
            self._recent_steps.clear()
        previous = self._rounds[-1].step if self._rounds else None
        is_steady = previous is not None and (previous.exchange, previous.shares) == (step.exchange, step.shares)
        self._rounds.append(_TimedRound(step=step, duration=duration, interval=interval, is_steady=is_steady))
        self._recent_steps.append(interval if is_steady else min(duration, interval))
        return True

    def _begin_with(self, members: frozenset[str]) -> None:
        self._members = members
        self._timings.clear()
        self._member_times.begin_with(members)

    def _timing(self, record: JobRecord, exchange: Strategy) -> _Timing | None:
        """Return the times of the current exchange, or None until they are beyond doubt."""
        links = []
        compute = None
        for each in self._rounds:
            compute = _slowest_seconds(record, each.step.shares)
            if compute is not None and (each.step.exchange == rule.EXACT) == (exchange == rule.EXACT):
                links.append(each.link_seconds(compute))
        if compute is None or len(links) < _ROUNDS_IF_OBVIOUS:
            return None

        # A slow node delays the steps until it has a smaller share, which says nothing about its use.
        has_new_shares = self._rounds[-1].step.shares != {member.id: len(member.share) for member in record.members}
        is_balanced = record.next_shares_step is None and record.imbalanced_since is None and not has_new_shares
        if is_balanced and len(links) == _MEASURED_ROUNDS and all(each.is_steady for each in self._rounds):
            step = median_low(each.interval for each in self._rounds)
            # A busy machine also delays rounds, and must not be mistaken for a reason to give up exact gradients.
            link = min(links) if exchange == rule.EXACT else median_low(links)
            link = min(link, step if exchange == rule.LOOK_AHEAD else max(0.0, step - compute))
            return _Timing(step=step, compute=compute, link=link, at_step=record.step)

        link = min(links[-_ROUNDS_IF_OBVIOUS:])
        is_trial = exchange == rule.EXACT and bool(self._timings) and rule.EXACT not in self._timings
        has_failed_trial = is_trial and compute + link > rule.MIN_GAIN * compute
        is_hopeless = len(record.members) > 1 and link > rule.MIN_GAIN * max(
            compute, self._member_times.seconds_alone(record)
        )
        if has_failed_trial or is_hopeless:
            step = link if exchange == rule.LOOK_AHEAD else compute + link
            return _Timing(step=step, compute=compute, link=link, at_step=record.step)
        return None

    # --- deciding ---

    def _choose_exchange(self, record: JobRecord, exchange: Strategy, four_bits: Strategy, timing: _Timing) -> Decision:
        first = self._timings.setdefault(exchange, timing)
        has_other_link = max(first.link, timing.link) > _CHANGED_LINK_RATIO * min(first.link, timing.link)
        if has_other_link and timing.at_step >= first.at_step + _STEPS_BETWEEN_TRIALS:
            self._timings = {exchange: timing}

        is_link_cheap = timing.compute + timing.link <= rule.TOLERANCE * timing.compute
        reason = f"the link takes {format_time(timing.link)} in a step of {format_time(timing.step)}"
        if exchange == rule.EXACT:
            if is_link_cheap or _remaining_steps(record) * timing.link < rule.MIN_SAVED_SECONDS:
                return Decision()
            tried = self._timings.get(four_bits)
            if tried is not None and not _estimate(record, four_bits, tried).beats(timing.step):
                return Decision()
            self._timings[exchange] = timing
            return Decision(exchange=four_bits, reason=reason)

        # An exact round takes between one and eight times as long as this one, so only a trial can tell.
        tried = self._timings.get(rule.EXACT)
        if tried is not None and not _estimate(record, four_bits, timing).beats(tried.step):
            reason = f"four bits took {format_time(timing.step)} a step, against {format_time(tried.step)}"
        elif tried is None and (is_link_cheap or self._can_afford_trial(record, timing)):
            reason = "the links may be fast enough for exact gradients"
            self._last_trial_step = record.step
        else:
            return Decision()
        self._timings[exchange] = timing
        return Decision(exchange=rule.EXACT, reason=reason)

    def _can_afford_trial(self, record: JobRecord, timing: _Timing) -> bool:
        """Return whether trying exact gradients costs the job at most 2 %, even if the round's time is all transfer.

        It may be none: a round also waits for the codec, and in the background for a CPU that is busy with the step.
        """
        if timing.step > rule.MIN_GAIN * timing.compute:  # the link limits even four bits
            return False
        trial_steps = _ROUNDS_IF_OBVIOUS * _EXACT_BYTES_RATIO * timing.link / timing.step
        return WAIT_PER_TRIAL_COST * trial_steps <= min(_remaining_steps(record), record.step - self._last_trial_step)

    def _choose_members(self, record: JobRecord, exchange: Strategy, timing: _Timing) -> Decision:
        seconds = _estimate(record, exchange, timing).time_to_target
        recalled = self._member_times.add(self._members, seconds)
        if not shares_one_dataset(record) or not self._members.isdisjoint(record.standby):
            return Decision(recalled=recalled)
        best, seconds_without = self._member_times.best_subset(record, _predict_fewer_nodes(record, exchange, timing))
        self._hint(record, exchange, timing, min(seconds, seconds_without))
        exact_round = timing.link if exchange == rule.EXACT else _EXACT_BYTES_RATIO * timing.link
        download = _GRADIENTS_PER_DOWNLOAD * exact_round
        others = [member for member in record.members if member.id not in best]
        if not can_take_batch(record, best):
            return Decision(recalled=recalled)

        # A few slow steps do not outweigh the gain of those before them.
        recent_seconds = seconds * fmean(self._recent_steps) / timing.step
        if min(seconds, recent_seconds) > seconds_without:
            reason = f"against about {format_time(seconds_without)} without, so the job continues without for now"
            is_news = not self._reported_unhelpful.issuperset(member.name for member in others)
            self._reported_unhelpful.update(member.name for member in others)
        elif (
            len(best) == 1
            and not self._member_times.is_measured(best)
            and self._should_try_alone(record, timing, download)
        ):
            reason = "of which much is waiting, so the job times a few steps without"
            is_news = False
        else:
            return Decision(recalled=recalled)
        names = ", ".join(member.name for member in others)
        logger.log(
            logging.WARNING if is_news else logging.INFO,
            "A step takes %s with %s, %s",
            format_time(timing.step),
            names,
            reason,
        )
        standby = tuple(member.id for member in others)
        self._member_times.try_without(standby, seconds)
        last_steps = [timing.step] * _STEPS_TO_LEAVE
        lost = sum(max(0.0, step - seconds_without) for step in [*self._recent_steps, *last_steps])
        return Decision(standby=standby, trial_seconds=lost + download)

    def _should_try_alone(self, record: JobRecord, timing: _Timing, download: float) -> bool:
        """A GPU may need no longer for the whole batch than for its share, which only a trial shows."""
        if len(self._recent_steps) < _RECENT_STEPS or median_low(self._recent_steps) <= rule.MIN_GAIN * timing.compute:
            return False
        trial = (_MEASURED_ROUNDS + _STEPS_TO_LEAVE) * self._member_times.seconds_alone(record) + download
        return _remaining_steps(record) * timing.step >= WAIT_PER_TRIAL_COST * trial

    def _hint(self, record: JobRecord, exchange: Strategy, timing: _Timing, time_to_beat: float) -> None:
        if self._has_hinted or exchange == rule.EXACT or timing.link < timing.compute:
            return
        latency = min(timing.link, _ASSUMED_LATENCY)
        suggestion = suggest_local_steps(
            compute=compute_seconds(record, record.members) or timing.compute,
            transfer=timing.link - latency,
            latency=latency,
            replicas=_num_replicas(record),
            steps=record.spec.steps,
            time_to_beat=time_to_beat,
        )
        if suggestion is not None:
            self._has_hinted = True
            logger.warning("Hint: a step takes %s. The strategy %s", format_time(timing.step), suggestion)


def _predict_fewer_nodes(record: JobRecord, exchange: Strategy, timing: _Timing) -> dict[frozenset[str], float]:
    """Return the seconds for the progress of one exact step, if the main node had only the fastest of the others.

    Each of n nodes sends (n - 1)/n of the gradients twice, so two nodes need two thirds of the time of four on a link.
    """
    others = sorted(record.members[1:], key=lambda member: member.speed or 0.0, reverse=True)
    latency = min(timing.link, _ASSUMED_LATENCY)
    full_transfer = (timing.link - latency) * len(record.members) / max(1, len(others))
    overhead = max(
        0.0, timing.step - _step_seconds(exchange, timing.compute, timing.link)
    )  # such as the optimizer's step
    predictions = {}
    for count in range(2, len(record.members)):
        members = (record.main, *others[: count - 1])
        compute = max(timing.compute, compute_seconds(record, members) or math.inf)
        link = latency + full_transfer * (count - 1) / count
        factor = rule.step_factor(exchange, replicas=_num_replicas(record.replace(members=members)))
        step = _step_seconds(exchange, compute, link) + overhead
        predictions[frozenset(member.id for member in members)] = factor * step
    return predictions


def _step_seconds(exchange: Strategy, compute: float, link: float) -> float:
    if exchange == rule.LOOK_AHEAD:
        return max(compute, link)
    return compute + link


def _exchange_while_alone(record: JobRecord, limits: Limits) -> Strategy:
    """A single replica encodes nothing, so four bits are exact for it. It is then ready for a node on any link."""
    is_ready_for_others = _num_replicas(record) == 1 or bool(record.joining)
    if is_ready_for_others and limits.allows_four_bits and limits.gradient_bytes > SMALL_GRADIENT_BYTES:
        return rule.BLOCKING
    return rule.EXACT


def _four_bit_exchange(record: JobRecord, limits: Limits) -> Strategy:
    """Return the exchange for a link that costs more than a tenth of a step."""
    if not limits.allows_four_bits:
        return rule.EXACT
    needed = _GRADIENTS_IN_FREE_MEMORY * limits.gradient_bytes
    has_room = all(member.free_memory is None or member.free_memory >= needed for member in record.members)
    if limits.allows_look_ahead and has_room and shares_one_dataset(record):
        return rule.LOOK_AHEAD
    return rule.BLOCKING


def _remaining_steps(record: JobRecord) -> int:
    """A job of unknown length is expected to take as many steps again."""
    return record.step if record.spec.steps is None else record.spec.steps - record.step


def _num_replicas(record: JobRecord) -> int:
    return sum(member.shards.count(0) for member in record.members)


def _estimate(record: JobRecord, exchange: Strategy, timing: _Timing) -> rule.Estimate:
    factor = rule.step_factor(exchange, replicas=_num_replicas(record))
    return rule.Estimate(step_time=timing.step, step_factor=factor, is_exact=exchange == rule.EXACT)


def _slowest_seconds(record: JobRecord, shares: dict[str, int]) -> float | None:
    """Return how long the slowest member needs for its share, or None if a speed is not known yet."""
    if record.spec.batch is None:  # each node loads its own batches
        return max((report.compute_seconds for report in record.reports.values()), default=0.0) or None
    seconds = 0.0
    for member in record.members:
        share = shares.get(member.id, 0)
        if share > 0 and not member.speed:
            return None
        seconds = max(seconds, share / (member.speed or 1.0))
    return seconds
