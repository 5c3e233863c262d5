"""The pure functions that derive the next record: who may join, what is committed, the deadline and the shares."""

from __future__ import annotations

import math
import re
from collections.abc import Mapping, Sequence

from geartrain.common.job_record import JobRecord, JobSpec, Member, Report
from geartrain.common.number_format import format_duration
from geartrain.common.recipe import Recipe, recipe_differences
from geartrain.common.units import format_time
from geartrain.core.splits import share_ranges
from geartrain.elastic.review import review_clipping, review_learning_rates, review_replicas, review_updates
from geartrain.elastic.shares import MIN_SPEEDUP, Capacity, divide, predicted_speedup

MIN_DEADLINE_SECONDS = 30.0

_DEADLINE_FACTOR = 3
_FOUR_BIT_FRACTION = 4.25 / 32
_FREE_PAUSE_SECONDS = 2.0  # the estimate of a shorter one is mostly noise
_SMOOTHING_SECONDS = 10.0

_DATASET_FIELD = re.compile(r"(length|checksum) of (the dataset|\w+_data)")


def spec_differences(own: JobSpec, job: JobSpec) -> list[str]:
    """Return a line for each difference that keeps a node out of the job."""
    return recipe_differences(_compared_fields(own), _compared_fields(job), "here", "in the job")


def advice_for(differences: Sequence[str]) -> list[str]:
    """Return lines that say what to do about the result of `spec_differences`."""
    names = [difference.partition(":")[0] for difference in differences]
    advice = ["give all nodes the same task and options"]
    if any(_DATASET_FIELD.match(name) for name in names):
        advice.append("seed any random split or shuffle of the data equally on all nodes")
    return advice


def _compared_fields(spec: JobSpec) -> Recipe:
    return {
        "strategy": spec.chooser or spec.strategy,
        "batch": str(spec.batch),
        "repeats failed steps": "as needed" if spec.chooser else str(spec.repeats_steps),
        **spec.recipe,
    }


def round_deadline(record: JobRecord, step: int, own_seconds: float) -> float:
    """Return for how many seconds the main node, which has completed `step` steps, waits for the others in a round.

    Args:
        own_seconds: For how long it has computed since it began. Only that predicts the first round.
    """
    num_steps = max(1, step + 1 - record.step)
    step_seconds = record.step_seconds or own_seconds / num_steps
    for member in record.members:
        if member.speed:
            step_seconds = max(step_seconds, len(member.share) / member.speed)
    return max(MIN_DEADLINE_SECONDS, _DEADLINE_FACTOR * num_steps * step_seconds)


def objection_to_pause(record: JobRecord, node: Member, seconds: float, exchange_seconds: float) -> str | None:
    """Return why the members should not wait for the download of `node`, or None if the remaining steps repay that.

    Args:
        seconds: The length of the pause.
        exchange_seconds: The time per step that the node's link needs for the rounds.
    """
    spec = record.spec
    # Such a node adds samples that the job would otherwise not train on.
    lacks_samples = spec.batch is None or sum(len(member.share) for member in record.members) < spec.batch
    if seconds <= _FREE_PAUSE_SECONDS or record.step_seconds is None or lacks_samples or node.local_samples is not None:
        return None
    speeds = [member.speed for member in record.members if member.speed]
    fraction = 1 / (len(record.members) + 1)
    if speeds and node.speed:
        fraction = node.speed / (node.speed + sum(speeds))
    if spec.chooser is not None and "codec" not in spec.strategy:  # `auto` changes to four bits for a new member
        exchange_seconds *= _FOUR_BIT_FRACTION
    saved_per_step = min(fraction * record.step_seconds, record.step_seconds - exchange_seconds)
    if saved_per_step <= 0:
        return (
            f"its link needs {format_time(exchange_seconds)} per step for the exchange, "
            f"but a step takes only {format_time(record.step_seconds)} without it"
        )
    if spec.steps is None or saved_per_step * (spec.steps - record.step) > seconds:
        return None
    saved = saved_per_step * max(0, spec.steps - record.step)
    return (
        f"its download would pause the job for {format_duration(seconds)}, "
        f"but it would save only {format_duration(saved)} in the remaining steps"
    )


def add_member(record: JobRecord, node: Member, now: float) -> JobRecord:
    """Return the record with `node` as a member without a share."""
    taken = {member.name for member in record.members}  # several nodes may run on one machine
    numbered = [f"{node.name}-{number}" for number in range(2, len(taken) + 2)]
    node = node.replace(name=next(name for name in [node.name, *numbered] if name not in taken))
    record = record.without(node.id)
    record = record.replace(members=(*record.members, node))
    return record if record.is_finished else record.with_event("joined", node, now)


def review_round(
    record: JobRecord, reports: Mapping[str, Report], now: float, recent_norm: float = 0.0
) -> tuple[JobRecord, bool]:
    """Return the record with the consequences of the members' reports, and whether the round may be committed.

    Args:
        recent_norm: The largest update in the recent commits, or 0 if there was none.
    """
    for review in (_review_data, review_replicas, review_learning_rates, review_clipping):
        reviewed = review(record, reports, now)
        if len(reviewed.members) < len(record.members):
            return reviewed, False
    return review_updates(record, reports, now, recent_norm)


def _review_data(record: JobRecord, reports: Mapping[str, Report], now: float) -> JobRecord:
    """Return the record without the members whose loader gave another global batch than the main node's."""
    expected = reports[record.main_id].data_checksum
    if expected is None:
        return record
    step, checksum = expected
    for member in record.members[1:]:
        reported = reports[member.id].data_checksum
        if reported is not None and reported[0] == step and reported[1] != checksum:
            detail = (
                f"its loader gave other samples than the job's in step {step + 1}; seed the dataset and its sampler "
                "equally on all nodes, and read a stream with the same num_workers"
            )
            record = record.without(member.id).with_event("evicted", member, now, detail)
    return record


def reload_after_skip(record: JobRecord, reports: Mapping[str, Report]) -> JobRecord:
    """Return the record of a commit, in which members download the state if their loops do not apply its update."""
    if reports[record.main_id].has_skipped:  # then none does
        return record
    for member in record.members:
        if reports[member.id].has_skipped:
            record = record.without(member.id)
            record = record.replace(joining=(*record.joining, member))
    return record


def account_round(record: JobRecord, reports: Mapping[str, Report], step: int, now: float) -> JobRecord:
    """Return the record with the statistics of a round that is being committed, and that moves the job to `step`."""
    accepted = [reports[member.id] for member in record.members if not member.strikes]
    denominator = sum(report.loss_denominator for report in accepted)
    if denominator > 0:
        record = record.replace(loss=sum(report.loss_sum for report in accepted) / denominator)

    samples = sum(report.samples for report in accepted)
    main = reports[record.main_id]
    if main.job_samples:
        # A node may acknowledge a delayed round early. What it then seems to drop is made up in the next round.
        record = record.replace(dropped_samples=record.dropped_samples + main.job_samples - samples)

    positions = dict(record.local_positions)
    for member in record.members:
        position = reports[member.id].local_position
        if member.data_id is not None and position is not None:
            positions[member.data_id] = position

    members = tuple(_with_capacity(member, reports[member.id]) for member in record.members)
    record = _with_throughput(record, step - record.step, samples, now)
    is_delayed = any(report.is_delayed for report in reports.values())
    record = record.replace(members=members, local_positions=positions, is_delayed=is_delayed)
    return record.replace(step=step, time=now, samples=record.samples + samples).at_step(step)


def _with_capacity(member: Member, report: Report) -> Member:
    if report.max_share is not None:
        member = member.replace(max_share=report.max_share)
    if report.speed is not None:
        member = member.replace(speed=report.speed)
    return member


def _with_throughput(record: JobRecord, steps: int, samples: int, now: float) -> JobRecord:
    # The job stands still until a node has joined, perhaps for long if it waits for a minimum number of them.
    begin = max([record.time, *(event.time for event in record.events if event.kind == "joined")])
    seconds = now - begin
    if steps <= 0 or seconds <= 0:  # the clock may have been set
        return record
    step_seconds = seconds / steps
    if record.step_seconds is not None:
        weight = max(steps * record.step_seconds / _SMOOTHING_SECONDS, steps / (record.step + steps))
        weight = min(weight, 1.0)
        step_seconds = weight * step_seconds + (1 - weight) * record.step_seconds
    samples_per_step = sum(member.stop - member.start for member in record.members) or samples / steps
    return record.replace(step_seconds=step_seconds, throughput=samples_per_step / step_seconds or None)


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
