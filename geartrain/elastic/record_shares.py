"""Keeps the members' shares in the record of a job: what they consist of, when they change, and from which step on.

The first row that applies decides, within what `JobRecord.sharing` allows:

    the step has enough micro-batches to keep the members busy    whole micro-batches, which are right for any loss
    its micro-batches may be divided                              parts of them
    it has several                                                whole ones, on as many members as that allows
    otherwise                                                     the main node takes all
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

from geartrain.common.job_record import JobRecord, Member
from geartrain.common.sharing import Division
from geartrain.core.splits import share_ranges
from geartrain.elastic.shares import MIN_SPEEDUP, Capacity, divide, estimated_speeds, predicted_speedup


@dataclass(frozen=True)
class _Shares:
    """Each member's number of samples, and whether those form whole micro-batches."""

    sizes: Sequence[int]
    are_whole: bool


def assign_shares(record: JobRecord) -> JobRecord:
    """Return the record with the global batch divided anew among its members, from its open step on."""
    if record.spec.batch is None:
        return record
    return _with_next_shares(record, _best_shares(record), record.open_step).at_step(record.step)


def after_removal(record: JobRecord) -> JobRecord:
    """Divide the batch again without a lost or muted member, unless the others cannot repeat their step."""
    is_anyone_training = any(member.share for member in record.members)
    if (record.spec.repeats_steps and not record.is_delayed) or not is_anyone_training:
        return assign_shares(record)
    return record


def balance_shares(record: JobRecord) -> JobRecord:
    """Return the record of a commit, with a plan for other shares once those have long promised a clear gain."""
    if record.spec.batch is None:
        return record
    shares = _best_shares(record)
    speedup = _speedup(record, shares)
    if math.isinf(speedup):
        return assign_shares(record)
    if record.next_shares_step is not None:
        return record
    becomes_whole = shares.are_whole and not record.are_shares_whole and speedup >= 1
    if not becomes_whole:
        if speedup < MIN_SPEEDUP:
            return record.replace(imbalanced_since=None)
        since = record.step if record.imbalanced_since is None else record.imbalanced_since
        # Speeds are noisy, so wait until the old shares have cost one step: ten steps for 10 %, none for a factor of 2.
        if (speedup - 1) * max(1, record.step - since) < 1:
            return record.replace(imbalanced_since=since)
    prefetch_steps = max(member.prefetch_steps for member in record.members)
    first_step = record.open_step + prefetch_steps + 1 if prefetch_steps else record.open_step
    return _with_next_shares(record, shares, first_step).at_step(record.step)


def would_gain_without_counting(record: JobRecord) -> bool:
    """Return whether the job would be clearly faster if its loop could take any number of micro-batches."""
    if not record.spec.counts_microbatches:
        return False
    free = record.replace(spec=record.spec.replace(counts_microbatches=False))
    return _seconds(record, _best_shares(record)) >= MIN_SPEEDUP * _seconds(free, _best_shares(free))


def may_divide_microbatches(record: JobRecord) -> bool:
    """Return whether a node may compute a part of a micro-batch."""
    sharing = record.sharing
    is_too_small = sharing.min_part > 1 and _microbatch_size(record) < 2 * sharing.min_part
    return sharing.division is Division.PARTS and record.spec.microbatch is None and not is_too_small


def min_divided_share(record: JobRecord, member: Member) -> int:
    """Return the fewest samples with which each worker of `member` has parts of the allowed size."""
    return record.sharing.min_part * record.spec.share_unit * len(member.shards) if record.sharing.min_part > 1 else 1


def _with_next_shares(record: JobRecord, shares: _Shares, step: int) -> JobRecord:
    members = []
    for member, positions in zip(record.members, share_ranges(shares.sizes), strict=True):
        members.append(member.replace(next_start=positions.start, next_stop=positions.stop))
    return record.replace(
        members=tuple(members), next_shares_step=step, are_next_shares_whole=shares.are_whole, imbalanced_since=None
    )


# --- choosing them ---


def _best_shares(record: JobRecord) -> _Shares:
    if not may_divide_microbatches(record):
        return _whole_shares(record)
    parts = _divided_shares(record)
    is_single = _microbatch_size(record) >= _batch(record)
    if is_single or record.spec.counts_microbatches or record.main.local_samples is not None:
        return parts
    whole = _whole_shares(record)
    fits = _holds_microbatch(record, record.main) and sum(whole.sizes) >= sum(parts.sizes)
    return whole if fits and _seconds(record, whole) <= MIN_SPEEDUP * _seconds(record, parts) else parts


def _whole_shares(record: JobRecord) -> _Shares:
    sizes = divide(_batch(record), _capacities(record, are_whole=True), unit=_microbatch_size(record))
    return _Shares(sizes, are_whole=True)


def _divided_shares(record: JobRecord) -> _Shares:
    batch = _batch(record)
    capacities = _capacities(record, are_whole=False)
    # A script whose batches are even may rely on that, as mixup does. It must not cost a node or a sample, though.
    unit = 2 * record.spec.share_unit
    fits_all = all(not capacity.maximum or capacity.maximum >= unit for capacity in capacities)
    if batch % unit == 0 and batch >= unit * len(capacities) and fits_all:
        sizes = divide(batch, capacities, unit=unit)
        if sum(sizes) == batch:
            return _Shares(sizes, are_whole=False)
    return _Shares(divide(batch, capacities, unit=record.spec.share_unit), are_whole=False)


def _capacities(record: JobRecord, *, are_whole: bool) -> list[Capacity]:
    capacities = []
    for member in record.members:
        minimum = min_divided_share(record, member)
        if are_whole:  # a micro-batch for each worker, of which the last may be smaller
            minimum = _microbatch_size(record) * (len(member.shards) - 1) + 1
        if member.id == record.main_id:  # it must be able to train alone
            minimum = min(minimum, _batch(record))
        capacity = Capacity(
            speed=member.speed,
            minimum=max(minimum, member.min_share),
            maximum=member.max_share if _may_train(record, member, are_whole=are_whole) else 0,
            local_samples=member.local_samples,
            needs_share=member.needs_share,
        )
        capacities.append(capacity)
    return capacities


def _may_train(record: JobRecord, member: Member, *, are_whole: bool) -> bool:
    if member.id in record.standby or not member.is_verified:
        return False
    if member.local_samples is not None:  # nobody else has its data
        return True
    is_only_main = record.sharing.division is Division.NOTHING or (are_whole and record.spec.counts_microbatches)
    if is_only_main:
        return member.id == record.main_id
    if member.is_muted and (record.spec.repeats_steps or record.is_repeated):  # the others compute its samples
        return False
    return member.id == record.main_id or not are_whole or _holds_microbatch(record, member)


def _holds_microbatch(record: JobRecord, member: Member) -> bool:
    return member.max_microbatch is None or member.max_microbatch >= _microbatch_size(record)


def _batch(record: JobRecord) -> int:
    assert record.spec.batch is not None, "otherwise each node loads its own batches"
    return record.spec.batch


def _microbatch_size(record: JobRecord) -> int:
    return record.spec.microbatch or record.spec.loader_batch or _batch(record)


# --- comparing them ---


def _speedup(record: JobRecord, shares: _Shares) -> float:
    """Return how many times as fast a step is with `shares`. It is infinite if the current ones cannot stay."""
    current = _Shares([len(member.share) for member in record.members], record.are_shares_whole)
    if not current.are_whole and not may_divide_microbatches(record):
        return math.inf
    if current == shares:
        return 1.0
    speedup = predicted_speedup(current.sizes, shares.sizes, _capacities(record, are_whole=current.are_whole))
    return speedup if math.isinf(speedup) else _seconds(record, current) / _seconds(record, shares)


def _seconds(record: JobRecord, shares: _Shares) -> float:
    """Return the time of a step, in which some workers of a node may have one micro-batch more than the others."""
    speeds = estimated_speeds([Capacity(speed=member.speed) for member in record.members])
    seconds = 0.0
    for member, size, speed in zip(record.members, shares.sizes, speeds, strict=True):
        per_pass = _microbatch_size(record) * len(member.shards) if shares.are_whole else 1
        seconds = max(seconds, math.ceil(size / per_pass) * per_pass / speed)
    return seconds
