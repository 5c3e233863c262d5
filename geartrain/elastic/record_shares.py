"""Keeps the members' shares in the record of a job: what they consist of, when they change, and from which step on.

The first row that applies decides, within what `JobRecord.sharing` allows:

    the step has enough micro-batches to keep the members busy    whole micro-batches, which are right for any loss
    its micro-batches may be divided                              parts of them
    it has several                                                whole ones, on as many members as that allows
    otherwise                                                     the main node takes all

What cannot be divided evenly goes to the members in turn; see `take_turns`. Where a loader knows the lengths of its
samples, it also arranges each step so that the shares have tokens in the proportions of `SharePlan.weights`.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from statistics import fmean

from geartrain.common.job_record import JobRecord, Member, SharePlan
from geartrain.common.sharing import Division
from geartrain.elastic.shares import (
    MIN_SPEEDUP,
    SAME_SPEED,
    WARM_STEPS,
    Capacity,
    can_keep,
    divide,
    estimated_speeds,
    take_turns,
)

_MIN_GAIN = 1.03
_MAX_TRIAL_COST = 10  # in steps


def assign_shares(record: JobRecord) -> JobRecord:
    """Return the record with the global batch divided anew among its members, from its open step on."""
    if record.spec.batch is None:
        return record
    return _with_next_plan(record, _best_plan(record), record.open_step)


def after_removal(record: JobRecord) -> JobRecord:
    """Divide the batch again without a lost or muted member, unless the others cannot repeat their step."""
    is_anyone_training = any(member.share for member in record.members)
    can_repeat = record.spec.repeats_steps and not record.is_delayed
    if record.spec.batch is None or (is_anyone_training and not can_repeat):
        return record
    # Some members may have loaded this step already, so its samples keep their order.
    return _with_next_plan(record, _best_plan(record).replace(weights=()), record.open_step)


def balance_shares(record: JobRecord) -> JobRecord:
    """Return the record of a commit, with a plan for other shares once those have long promised a gain."""
    if record.spec.batch is None:
        return record
    plan = _best_plan(record)
    if not _can_keep_plan(record, plan):
        return _with_next_plan(record, plan, record.open_step)
    if record.next_plan is not None:
        return record
    speedup = _cost(record, record.plan) / _cost(record, plan)
    is_simpler = (plan.is_whole and not record.plan.is_whole) or (plan.weights and not record.plan.weights)
    if not (is_simpler and speedup >= 1):
        if speedup < _MIN_GAIN:
            return record.replace(imbalanced_since=None)
        since = record.step if record.imbalanced_since is None else record.imbalanced_since
        # Speeds are noisy, so wait until the old shares have cost one step: ten steps for 10 %, none for a factor of 2.
        if (speedup - 1) * max(1, record.step - since) < 1:
            return record.replace(imbalanced_since=since)
    prefetch_steps = max(member.prefetch_steps for member in record.members)
    return _with_next_plan(record, plan, record.open_step + prefetch_steps + 1 if prefetch_steps else record.open_step)


def planned_seconds(record: JobRecord) -> float:
    """Return for how long the members will compute in a step of the newest plan. Their speeds must be known."""
    return _seconds(record, record.next_plan or record.plan)


def would_gain_without_counting(record: JobRecord) -> bool:
    """Return whether the job would be clearly faster if its loop could take any number of micro-batches."""
    if not record.spec.counts_microbatches:
        return False
    free = record.replace(spec=record.spec.replace(counts_microbatches=False))
    return _seconds(record, _best_plan(record)) >= MIN_SPEEDUP * _seconds(free, _best_plan(free))


def may_divide_microbatches(record: JobRecord) -> bool:
    """Return whether a node may compute a part of a micro-batch."""
    sharing = record.sharing
    is_too_small = sharing.min_part > 1 and _microbatch_size(record) < 2 * sharing.min_part
    return sharing.division is Division.PARTS and record.spec.microbatch is None and not is_too_small


def min_divided_share(record: JobRecord, member: Member) -> int:
    """Return the fewest samples with which each worker of `member` has parts of the allowed size."""
    return record.sharing.min_part * record.spec.share_unit * len(member.shards) if record.sharing.min_part > 1 else 1


def _with_next_plan(record: JobRecord, plan: SharePlan, step: int) -> JobRecord:
    return record.replace(next_plan=plan, next_shares_step=step, imbalanced_since=None).at_step(record.step)


# --- choosing them ---


def _best_plan(record: JobRecord) -> SharePlan:
    if not may_divide_microbatches(record):
        return _whole_plan(record)
    parts = _divided_plan(record)
    is_single = _microbatch_size(record) >= _batch(record)
    if is_single or _needs_all_passes(record) or record.main.local_samples is not None:
        return parts
    whole = _whole_plan(record)
    fits = _holds_microbatch(record, record.main) and _num_samples(whole) >= _num_samples(parts)
    return whole if fits and _seconds(record, whole) <= MIN_SPEEDUP * _seconds(record, parts) else parts


def _whole_plan(record: JobRecord) -> SharePlan:
    return _plan(record, _capacities(record, are_whole=True), _microbatch_size(record), is_whole=True)


def _divided_plan(record: JobRecord) -> SharePlan:
    batch = _batch(record)
    unit = record.spec.share_unit
    # A script whose batches are even may rely on that, as mixup does. It must not cost a node or a sample, though.
    capacities = _capacities(record, are_whole=False)
    fits_all = all(not capacity.maximum or capacity.maximum >= 2 * unit for capacity in capacities)
    if batch % (2 * unit) == 0 and batch >= 2 * unit * len(capacities) and fits_all:
        pairs = _plan(record, capacities, 2 * unit)
        if _num_samples(pairs) == batch and not pairs.allows_odd_parts:
            return pairs
        if _num_samples(pairs) == batch:
            # No test has tried a single sample, which `squeeze` spoils.
            odd = _plan(record, _capacities(record, are_whole=False, fewest=2 * unit), unit)
            return odd if _MIN_GAIN * _cost(record, odd) < _cost(record, pairs) else pairs
    return _plan(record, capacities, unit)


def _plan(record: JobRecord, capacities: Sequence[Capacity], unit: int, *, is_whole: bool = False) -> SharePlan:
    sizes = divide(_batch(record), capacities, unit=unit)
    plan = SharePlan(
        node_ids=tuple(member.id for member in record.members),
        turns=(tuple(sizes),),
        # Several workers of a node could get single samples.
        allows_odd_parts=record.sharing.allows_odd_parts and all(len(each.shards) == 1 for each in record.members),
        is_whole=is_whole,
    )
    if not record.spec.exchanges_every_step or record.main.local_samples is not None or sum(map(bool, sizes)) < 2:
        return plan
    turns = take_turns(sizes, capacities, unit=unit, looks_ahead=record.is_delayed)
    plan = plan.replace(turns=tuple(map(tuple, turns)))
    if record.sharing.min_part > 1 and not is_whole:  # batch norm needs parts that are like the whole
        return plan
    # Tokens follow the samples where that is about as fast, so that noise in the speeds does not move any.
    by_samples = plan.replace(weights=tuple(fmean(each) for each in zip(*turns, strict=True)))
    speeds = estimated_speeds(capacities)
    by_speed = plan.replace(weights=tuple(speed if size else 0.0 for speed, size in zip(speeds, sizes, strict=True)))
    is_limited = any(0 < size == capacity.maximum for size, capacity in zip(sizes, capacities, strict=True))
    is_close = _token_seconds(record, by_samples) <= SAME_SPEED * _token_seconds(record, by_speed)
    return by_samples if is_limited or is_close else by_speed


def _capacities(record: JobRecord, *, are_whole: bool, fewest: int = 1) -> list[Capacity]:
    capacities = []
    for member in record.members:
        minimum = max(fewest, min_divided_share(record, member))
        if are_whole:  # a micro-batch for each worker, of which the last may be smaller
            minimum = _microbatch_size(record) * (len(member.shards) - 1) + 1
        if member.id == record.main_id:  # it must be able to train alone
            minimum = min(minimum, _batch(record))
        minimum = max(minimum, member.min_share)
        may_train = _may_train(record, member, are_whole=are_whole)
        pair = min(2 * record.spec.share_unit, _batch(record) // len(record.members))
        smallest = max(minimum, _microbatch_size(record) if are_whole else pair)
        capacity = Capacity(
            speed=member.speed,
            minimum=minimum,
            maximum=_max_share(record, member) if may_train else 0,
            local_samples=member.local_samples,
            needs_share=member.needs_share or (may_train and _is_on_trial(record, member, smallest)),
        )
        capacities.append(capacity)
    return capacities


def _max_share(record: JobRecord, member: Member) -> int | None:
    """If each pass moves the state, a node with little memory cannot add passes to those of the main node."""
    if not record.sharing.writes_in_each_pass or member.max_microbatch is None or member.max_share is not None:
        return member.max_share
    num_passes = math.ceil(_batch(record) / (_microbatch_size(record) * len(record.main.shards)))
    return None if member.id == record.main_id else member.max_microbatch * len(member.shards) * num_passes


def _is_on_trial(record: JobRecord, member: Member, smallest_share: int) -> bool:
    """A few long samples must not cost a new node its share. It loses that early only if it is hopelessly slow."""
    if member.id == record.main_id or not member.share or member.timed_steps >= WARM_STEPS or not member.speed:
        return False
    others = sum(each.speed or member.speed for each in record.members if each.share and each.id != member.id)
    slowdown = smallest_share / member.speed * others / _batch(record)
    measured_steps = max(0, member.timed_steps - 1)  # a loop reports the time of a step in the next round
    return (slowdown - 1) * measured_steps <= _MAX_TRIAL_COST


def _may_train(record: JobRecord, member: Member, *, are_whole: bool) -> bool:
    if member.id in record.standby or not member.is_verified:
        return False
    if member.local_samples is not None:  # nobody else has its data
        return True
    is_only_main = record.sharing.division is Division.NOTHING or (are_whole and _needs_all_passes(record))
    if is_only_main:
        return member.id == record.main_id
    if member.is_muted and (record.spec.repeats_steps or record.is_repeated):  # the others compute its samples
        return False
    return member.id == record.main_id or not are_whole or _holds_microbatch(record, member)


def _needs_all_passes(record: JobRecord) -> bool:
    return record.spec.counts_microbatches or record.sharing.writes_in_each_pass


def _holds_microbatch(record: JobRecord, member: Member) -> bool:
    return member.max_microbatch is None or member.max_microbatch >= _microbatch_size(record)


def _batch(record: JobRecord) -> int:
    assert record.spec.batch is not None, "otherwise each node loads its own batches"
    return record.spec.batch


def _microbatch_size(record: JobRecord) -> int:
    return record.spec.microbatch or record.spec.loader_batch or _batch(record)


# --- comparing them ---


def _num_samples(plan: SharePlan) -> int:
    return sum(plan.turns[0])


def _can_keep_plan(record: JobRecord, best: SharePlan) -> bool:
    plan = record.plan
    if not plan.is_whole and not may_divide_microbatches(record):
        return False
    turns = list(zip(*(plan.sizes(member.id) for member in record.members), strict=True))
    if plan.is_whole == best.is_whole and turns == list(best.turns):
        return True
    if sum(turns[0]) != _num_samples(best) or all(member.local_samples for member in record.members):
        return False
    capacities = _capacities(record, are_whole=plan.is_whole)
    return all(can_keep(sizes, capacities) for sizes in turns)


def _speeds(record: JobRecord) -> list[float]:
    return estimated_speeds([Capacity(speed=member.speed) for member in record.members])


def _seconds(record: JobRecord, plan: SharePlan) -> float:
    """Return the mean time of a step, in which some workers of a node may have one micro-batch more than the others."""
    by_member = []
    for member, speed in zip(record.members, _speeds(record), strict=True):
        per_pass = _microbatch_size(record) * len(member.shards) if plan.is_whole else 1
        by_member.append([math.ceil(size / per_pass) * per_pass / speed for size in plan.sizes(member.id)])
    if record.is_delayed:
        return max(map(fmean, by_member))
    return fmean(map(max, zip(*by_member, strict=True)))


def _token_seconds(record: JobRecord, plan: SharePlan) -> float:
    """Return the time of a step whose tokens are divided exactly as planned."""
    weights = dict(zip(plan.node_ids, plan.weights, strict=True))
    own = [weights.get(member.id, 0.0) for member in record.members]
    longest = max(weight / speed for weight, speed in zip(own, _speeds(record), strict=True))
    return longest * _num_samples(plan) / sum(plan.weights)


def _cost(record: JobRecord, plan: SharePlan) -> float:
    """Only the loaders know how far tokens can make up for shares that are too coarse, so this assumes half way."""
    seconds = _seconds(record, plan)
    return (seconds + _token_seconds(record, plan)) / 2 if plan.weights else seconds
