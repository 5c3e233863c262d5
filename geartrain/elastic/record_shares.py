"""Keeps the members' shares in the record of a job: when they change, and from which step on."""

from __future__ import annotations

import math
from collections.abc import Sequence

from geartrain.common.job_record import JobRecord
from geartrain.core.splits import share_ranges
from geartrain.elastic.shares import MIN_SPEEDUP, Capacity, divide, predicted_speedup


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
    speedup = predicted_speedup([len(member.share) for member in record.members], shares, _capacities(record))
    if math.isinf(speedup):
        return assign_shares(record)
    if record.next_shares_step is not None:
        return record
    if speedup < MIN_SPEEDUP:
        return record.replace(imbalanced_since=None)
    since = record.step if record.imbalanced_since is None else record.imbalanced_since
    # Speeds are noisy, so wait until the old shares have cost one step: ten steps for 10 %, and none for a factor of 2.
    if (speedup - 1) * max(1, record.step - since) < 1:
        return record.replace(imbalanced_since=since)
    prefetch_steps = max(member.prefetch_steps for member in record.members)
    first_step = record.open_step + prefetch_steps + 1 if prefetch_steps else record.open_step
    return _with_next_shares(record, shares, first_step).at_step(record.step)


def _with_next_shares(record: JobRecord, shares: Sequence[int], step: int) -> JobRecord:
    members = []
    for member, positions in zip(record.members, share_ranges(shares), strict=True):
        members.append(member.replace(next_start=positions.start, next_stop=positions.stop))
    return record.replace(members=tuple(members), next_shares_step=step, imbalanced_since=None)


def _capacities(record: JobRecord) -> list[Capacity]:
    capacities = []
    for member in record.members:
        minimum = member.min_share
        if record.spec.microbatch is not None:  # a micro-batch for each worker, of which the last may be smaller
            minimum = max(minimum, record.spec.microbatch * (len(member.shards) - 1) + 1)
        maximum = member.max_share
        if member.id in record.standby:
            maximum = 0
        if member.is_muted and record.spec.repeats_steps and member.local_samples is None:
            maximum = 0  # the others compute its samples again, so that the step stays exact
        capacity = Capacity(
            speed=member.speed,
            minimum=minimum,
            maximum=maximum,
            local_samples=member.local_samples,
            needs_share=member.needs_share,
        )
        capacities.append(capacity)
    return capacities


def _best_shares(record: JobRecord) -> list[int]:
    spec = record.spec
    assert spec.batch is not None, "otherwise each node loads its own batches"
    capacities = _capacities(record)
    if spec.microbatch is not None:
        return divide(spec.batch, capacities, unit=spec.microbatch)
    # A script whose batches are even may rely on that, as mixup does. It must not cost a node or a sample, though.
    unit = spec.share_unit
    fits_all = all(not capacity.maximum or capacity.maximum >= unit for capacity in capacities)
    if spec.batch % unit == 0 and spec.batch >= unit * len(capacities) and fits_all:
        shares = divide(spec.batch, capacities, unit=unit)
        if sum(shares) == spec.batch:
            return shares
    return divide(spec.batch, capacities)
