"""How the main node of an elastic job applies the table in `table.py`.

    1. A node joins with its measured link. That, the codecs' rates and the nodes' speeds give the row.
    2. The row changes only if another becomes clearly better: once the speeds are known, when look-ahead becomes
       safe, or if all recent rounds show a slower link.
    3. If the steps are slower than with fewer of these nodes, the others go on standby.

No node waits for a decision: it travels with the record.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from statistics import fmean, median_low

from geartrain.auto import rule
from geartrain.auto.local_steps import suggest_local_steps
from geartrain.auto.round_times import RoundTimes
from geartrain.auto.table import CodecRates, Gradients, StepModel, TableRow
from geartrain.common.job_record import JobRecord, Member
from geartrain.common.units import format_time
from geartrain.core.strategy import Strategy
from geartrain.elastic.admission import MemberTimes, can_take_batch, compute_seconds, shares_one_dataset
from geartrain.elastic.record_shares import planned_seconds
from geartrain.elastic.shares import WAIT_PER_TRIAL_COST, WARM_STEPS

logger = logging.getLogger(__name__)

# All of these are chosen, not measured.
_SMALL_GRADIENT_BYTES = 2**20
_MAX_FIRST_TRANSFER_SECONDS = 1.0  # for exact gradients, while nobody knows how long a step takes
_STEPS_FOR_SPEEDS = 3
_STEPS_ALONE = 5
_STEPS_TO_STAY = 2 * WARM_STEPS
_STEPS_TO_LEAVE = 2
_MIN_ASSUMED_STEPS = 100
_CLEAR_GAIN = 1.05
_MAX_SLOWDOWN = 20  # A longer wait does not come from the bytes.
_SLOW_LINK_FACTOR = 3
_STALLED_COMPUTE_FACTOR = 2
_GRADIENTS_IN_FREE_MEMORY = 6  # the gradients, two moments, the two copies of look-ahead, and a margin
_GRADIENTS_PER_DOWNLOAD = 3  # the weights and two moments


@dataclass(frozen=True, kw_only=True)
class Limits:
    """What the model and the training loop allow.

    Attributes:
        codec_rates: Called only if the job has several nodes, since it measures them.
    """

    gradients: Gradients
    codec_rates: Callable[[], CodecRates]
    allows_rounding: bool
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


class JobReview:
    """Follows the steps and the commits of a job, and decides on its exchange and its standby nodes."""

    def __init__(self) -> None:
        self._times = RoundTimes()
        self._members = frozenset[str]()
        self._first_step = 0  # of those members
        self._exchange: Strategy | None = None  # of the latest step
        self._is_guess = False  # whether it was chosen without the nodes' speeds
        self._slowdown = 1.0
        self._extra_latency = 0.0
        self._member_times = MemberTimes()
        self._has_hinted = False
        self._reported_unhelpful: set[str] = set()  # names. The job tries such nodes again and again

    def begin_step(self, index: int, exchange: Strategy, now: float) -> None:
        """Call when the main node begins a step, also if it repeats it. `now` is on the clock of `JobRecord.time`."""
        if exchange != self._exchange:
            self._exchange = exchange
            self._times.restart()
        self._times.begin_step(index, now, looks_ahead=TableRow.of(exchange) is TableRow.LOOK_AHEAD)

    def review(self, record: JobRecord, exchange: Strategy, limits: Limits) -> Decision:
        """Decide on the record of a commit, of the job's start, or of a join. `exchange` is the current one."""
        self._times.add_commit(record)
        members = frozenset(member.id for member in record.members)
        change = record.exchange_change
        # The members may already be preparing for a change. While a node joins, they pause.
        if change is not None and change.step >= record.step and members <= self._members:
            return Decision()
        has_other_members = members != self._members
        if has_other_members:
            self._begin_with(members, record.step)
        if len(members) == 1:
            return self._review_alone(record, limits)

        model = self._model(record, limits)
        rows = _rows(record, limits, looks_ahead=record.step >= rule.LOOK_AHEAD.delay_after)
        current = TableRow.of(exchange)
        if has_other_members or current not in rows:
            self._is_guess = not model.compute
            return _decide(_first_row(record, model, rows), model)
        if not model.compute or (self._is_guess and len(self._times.steps) < _STEPS_FOR_SPEEDS):
            return Decision()

        model = self._with_lasting_wait(model, current)
        row = _best_row(record, model, rows)
        was_guess = self._is_guess
        self._is_guess = False
        if row is not current and (was_guess or _is_worth_changing(model, current, row)):
            return _decide(row, model)
        return self._choose_members(record, model, current, _rows(record, limits, looks_ahead=_ends_late(record)))

    def _begin_with(self, members: frozenset[str], step: int) -> None:
        self._members = members
        self._first_step = step
        self._times.restart()
        self._slowdown = 1.0
        self._extra_latency = 0.0
        self._member_times.begin_with(members)

    def _review_alone(self, record: JobRecord, limits: Limits) -> Decision:
        recalled: tuple[str, ...] = ()
        if len(self._times.steps) >= _STEPS_ALONE:
            recalled = self._member_times.add(self._members, median_low(step.seconds for step in self._times.steps))
        # A single replica encodes nothing, so four bits are exact for it. Their hooks keep no copy of large gradients.
        is_large = limits.gradients.num_bytes > _SMALL_GRADIENT_BYTES
        saves_memory = is_large and limits.allows_rounding and record.main.shards.count(0) == 1
        return Decision(exchange=rule.BLOCKING if saves_memory else rule.EXACT, recalled=recalled)

    # --- measuring ---

    def _model(self, record: JobRecord, limits: Limits) -> StepModel:
        """Return the model of the current members. Its `compute` is 0 while their speeds are unknown."""
        # The speeds tell what the members will need once their shares suit them.
        compute = compute_seconds(record, record.members)
        steps = self._times.steps
        if len(steps) == WARM_STEPS or (steps and compute is None):
            compute = median_low(step.compute for step in steps)
        return StepModel(
            gradients=limits.gradients,
            codecs=limits.codec_rates() if limits.allows_rounding else CodecRates(seconds_per_value={}),
            members=record.members,
            compute=compute or 0.0,
            slowdown=self._slowdown,
            extra_latency=self._extra_latency,
        )

    def _with_lasting_wait(self, model: StepModel, row: TableRow) -> StepModel:
        """Correct the links if all recent rounds have waited clearly longer than `model` says."""
        wait = self._times.lasting_wait()
        expected = model.wait(row)
        if wait is None or wait - expected <= (rule.TOLERANCE - 1) * model.compute:
            return model
        transfer = wait - model.latency + (0.0 if row is TableRow.LOOK_AHEAD else model.overlap)
        if transfer < _MAX_SLOWDOWN * model.transfer(row):
            self._slowdown *= transfer / model.transfer(row)
        else:
            self._extra_latency += wait - expected
        return replace(model, slowdown=self._slowdown, extra_latency=self._extra_latency)

    # --- fewer nodes ---

    def _choose_members(
        self, record: JobRecord, model: StepModel, row: TableRow, final_rows: Sequence[TableRow]
    ) -> Decision:
        """Judge the members by the best of `final_rows`, since they may have to wait for look-ahead."""
        if all(member.speed for member in record.members) and (
            model.compute > _STALLED_COMPUTE_FACTOR * planned_seconds(record)
        ):  # A member has slowed down, and its new share is the remedy. These steps say nothing about the others.
            return Decision()
        steps = [step.seconds for step in self._times.steps]
        alone = self._member_times.seconds_alone(record)
        predicted = min(map(model.seconds, final_rows))
        is_hopeless = bool(steps) and 0 < rule.MIN_GAIN * alone < min(predicted, *steps[-_STEPS_TO_LEAVE:])
        if not is_hopeless and (len(steps) < WARM_STEPS or self._is_stalling(model, row)):
            return Decision()

        step = median_low(steps)
        rest = 0.0 if is_hopeless else step - model.compute - model.cost(row)  # such as the optimizer's step
        final_row = row if TableRow.LOOK_AHEAD not in final_rows else min((row, TableRow.LOOK_AHEAD), key=model.seconds)
        seconds = max(model.compute, model.seconds(final_row) + rest)
        recalled = self._member_times.add(self._members, seconds)
        if not shares_one_dataset(record) or not self._members.isdisjoint(record.standby):
            return Decision(recalled=recalled)
        suspects = _with_slowed_links(record) if model.slowdown > 1 or model.extra_latency else frozenset()
        self._member_times.forget(suspects)
        fewer = _predict_fewer_nodes(record, model, final_rows, max(0.0, rest), suspects)
        best, seconds_without = self._member_times.best_subset(record, fewer)
        self._hint(record, model, step, min(seconds, seconds_without))
        if not can_take_batch(record, best):
            return Decision(recalled=recalled)

        others = [member for member in record.members if member.id not in best]
        download = _GRADIENTS_PER_DOWNLOAD * model.transfer(TableRow.EXACT)
        # A few slow steps do not outweigh the gain of those before them.
        if seconds * min(1.0, fmean(steps) / step) > seconds_without:
            reason = f"against about {format_time(seconds_without)} without. Such machines stand by until they help"
            is_news = not self._reported_unhelpful.issuperset(member.name for member in others)
            self._reported_unhelpful.update(member.name for member in others)
        elif len(best) == 1 and self._should_time_alone(record, model, seconds, download):
            reason = "of which much is waiting, so the job times a few steps without"
            is_news = False
        else:
            self._announce_returns(record, step)
            return Decision(recalled=recalled)
        names = ", ".join(member.name for member in others)
        level = logging.WARNING if is_news else logging.INFO
        logger.log(level, "A step takes %s with %s, %s", format_time(max(step, seconds)), names, reason)
        standby = tuple(member.id for member in others)
        self._member_times.try_without(standby, seconds)
        lost = sum(max(0.0, each - seconds_without) for each in [*steps, *[step] * _STEPS_TO_LEAVE])
        return Decision(standby=standby, trial_seconds=lost + download)

    def _announce_returns(self, record: JobRecord, step: float) -> None:
        """A trial is no news, but a node that stays is."""
        names = [member.name for member in record.members if member.name in self._reported_unhelpful]
        if names and record.step >= self._first_step + _STEPS_TO_STAY:
            self._reported_unhelpful.difference_update(names)
            logger.warning("Back from standby: %s. A step takes %s", ", ".join(names), format_time(step))

    def _is_stalling(self, model: StepModel, row: TableRow) -> bool:
        """A wait that `model` does not explain either passes, or lasts and then leads to fewer bits first."""
        return self._times.steps[-1].wait > 2 * model.wait(row) + model.compute

    def _should_time_alone(self, record: JobRecord, model: StepModel, seconds: float, download: float) -> bool:
        """A GPU may need no longer for the whole batch than for its share, which its speed does not show."""
        if self._member_times.is_measured(frozenset([record.main_id])) or seconds <= rule.MIN_GAIN * model.compute:
            return False
        cost = (_STEPS_ALONE + _STEPS_TO_LEAVE) * self._member_times.seconds_alone(record) + download
        return _remaining_steps(record) * seconds >= WAIT_PER_TRIAL_COST * cost

    def _hint(self, record: JobRecord, model: StepModel, step: float, time_to_beat: float) -> None:
        if self._has_hinted or model.transfer(TableRow.FOUR_BITS) < model.compute:  # the link is not full
            return
        suggestion = suggest_local_steps(
            compute=model.compute,
            transfer=model.transfer(TableRow.FOUR_BITS),
            latency=model.latency,
            replicas=model.replicas,
            steps=record.spec.steps,
            time_to_beat=time_to_beat,
        )
        if suggestion is not None:
            self._has_hinted = True
            logger.warning("Hint: a step takes %s. The strategy %s", format_time(step), suggestion)


def _rows(record: JobRecord, limits: Limits, *, looks_ahead: bool) -> list[TableRow]:
    """Return the rows that this job allows, and that send fewer bytes than those before them or look ahead."""
    if not limits.allows_rounding:
        return [TableRow.EXACT]
    gradients = limits.gradients
    rows = [TableRow.EXACT, TableRow.EIGHT_BITS, TableRow.FOUR_BITS]
    if gradients.encoded_bytes(TableRow.SIXTEEN_BITS) < gradients.num_bytes:
        rows.insert(1, TableRow.SIXTEEN_BITS)
    needed = _GRADIENTS_IN_FREE_MEMORY * gradients.num_bytes
    has_room = all(member.free_memory is None or member.free_memory >= needed for member in record.members)
    has_passed = all(member.can_look_ahead for member in record.members)
    if looks_ahead and limits.allows_look_ahead and has_room and has_passed and shares_one_dataset(record):
        rows.append(TableRow.LOOK_AHEAD)
    return rows


def _first_row(record: JobRecord, model: StepModel, rows: Sequence[TableRow]) -> TableRow:
    if model.compute:
        return _best_row(record, model, rows)
    if model.transfer(TableRow.EXACT) > _MAX_FIRST_TRANSFER_SECONDS and TableRow.FOUR_BITS in rows:
        return TableRow.FOUR_BITS
    return TableRow.EXACT


def _best_row(record: JobRecord, model: StepModel, rows: Sequence[TableRow]) -> TableRow:
    row = model.choose(rows)
    saved = _remaining_steps(record) * (model.seconds(TableRow.EXACT) - model.seconds(row))
    return row if saved >= rule.MIN_SAVED_SECONDS else TableRow.EXACT


def _is_worth_changing(model: StepModel, current: TableRow, row: TableRow) -> bool:
    """A margin keeps noisy speeds from changing the row back and forth."""
    if row < current:  # A milder row must also be the choice for steps of half the length.
        return replace(model, compute=model.compute / 2).choose([row, current]) is row
    return _CLEAR_GAIN * model.seconds(row) < model.seconds(current)


def _decide(row: TableRow, model: StepModel) -> Decision:
    reason = f"exact gradients take {format_time(model.transfer(TableRow.EXACT) + model.latency)} on the slowest link"
    if model.compute:
        reason += f", and the nodes compute for {format_time(model.compute)}"
    return Decision(exchange=row.exchange(model.gradients.num_bytes), reason=reason)


def _with_slowed_links(record: JobRecord) -> frozenset[str]:
    """Return the members that lately receive far more slowly than another. All wait for them alike."""
    rates = {member.id: member.recent_rate for member in record.members[1:] if member.recent_rate}
    return frozenset(node_id for node_id, rate in rates.items() if _SLOW_LINK_FACTOR * rate < max(rates.values()))


def _predict_fewer_nodes(
    record: JobRecord, model: StepModel, rows: Sequence[TableRow], rest: float, suspects: frozenset[str]
) -> dict[frozenset[str], float]:
    """Return the best smaller set of each size, with its seconds: without the slowest nodes, or the slowest links.

    Args:
        suspects: The members to blame for rounds that wait longer than their measured links explain, if that is known.
    """
    if suspects:
        model = replace(model, slowdown=1.0, extra_latency=0.0)

    def seconds(members: Sequence[Member]) -> float:
        compute = max(model.compute, compute_seconds(record, members) or 0.0)
        fewer = replace(model, members=members, compute=compute)
        return min(map(fewer.seconds, rows)) + rest

    others = [member for member in record.members[1:] if member.id not in suspects]
    by_speed = sorted(others, key=lambda member: member.speed or 0.0, reverse=True)
    by_link = sorted(others, key=lambda member: member.link.bytes_per_second if member.link else 0.0, reverse=True)
    predictions = {}
    for count in range(1, len(others) + bool(suspects)):
        best = min(((record.main, *order[:count]) for order in (by_speed, by_link)), key=seconds)
        predictions[frozenset(member.id for member in best)] = seconds(best)
    return predictions


def _ends_late(record: JobRecord) -> bool:
    """Return whether most of the remaining steps may look ahead."""
    return record.step + _remaining_steps(record) / 2 >= rule.LOOK_AHEAD.delay_after or record.spec.steps is None


def _remaining_steps(record: JobRecord) -> int:
    """A job of unknown length is expected to take as many steps again."""
    return max(record.step, _MIN_ASSUMED_STEPS) if record.spec.steps is None else record.spec.steps - record.step
