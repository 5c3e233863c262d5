"""The pure functions from which a node derives the next record: who may join, what is committed, and the shares."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import replace

from geartrain.common.job_record import JobRecord, JobSpec, Member, Report
from geartrain.common.recipe import Recipe, recipe_differences
from geartrain.core.splits import share_ranges
from geartrain.elastic.review import review_clipping, review_learning_rates, review_replicas, review_updates
from geartrain.elastic.shares import Capacity, divide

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
    if "steps" in names:
        advice.append("to continue a checkpoint with other options, serve a new folder")
    return advice


def _compared_fields(spec: JobSpec) -> Recipe:
    return {
        "strategy": spec.chooser or spec.strategy,
        "batch": str(spec.batch),
        "steps": str(spec.steps),
        "repeats failed steps": "as needed" if spec.chooser else str(spec.repeats_steps),
        **spec.recipe,
    }


def review_round(record: JobRecord, reports: Mapping[str, Report], now: float) -> tuple[JobRecord, bool]:
    """Return the record with the consequences of the members' reports, and whether the round may be committed."""
    for review in (review_replicas, review_learning_rates, review_clipping):
        reviewed = review(record, reports, now)
        if len(reviewed.members) < len(record.members):
            return reviewed, False
    return review_updates(record, reports, now)


def evict_for_other_data(record: JobRecord, reports: Mapping[str, Report], now: float) -> JobRecord:
    """Return the record without the members whose loader gave another global batch than a more senior one's."""
    expected: dict[int, int] = {}
    for member in record.members:
        reported = reports[member.id].data_checksum
        if reported is None:
            continue
        step, checksum = reported
        if expected.setdefault(step, checksum) != checksum:
            detail = (
                f"its loader gave other samples than the job's in step {step + 1}; seed the dataset and its sampler "
                "equally on all nodes, and read a stream with the same num_workers"
            )
            record = record.without(member.id).with_event("evicted", member, now, detail)
    return record


def account_round(record: JobRecord, reports: Mapping[str, Report], step: int, now: float) -> JobRecord:
    """Return the record with the statistics of a round that is being committed, and that moves the job to `step`."""
    accepted = [reports[member.id] for member in record.members if not member.strikes]
    denominator = sum(report.loss_denominator for report in accepted)
    if denominator > 0:
        record = record.replace(loss=sum(report.loss_sum for report in accepted) / denominator)

    samples = sum(report.samples for report in accepted)
    senior = next(iter(reports.values()))
    if senior.new_strategy is not None:
        strategy, repeats_steps = senior.new_strategy
        record = record.replace(spec=record.spec.replace(strategy=strategy, repeats_steps=repeats_steps))
    if senior.job_samples:
        # A node may acknowledge a delayed round early. What it then seems to drop is made up in the next round.
        record = record.replace(dropped_samples=record.dropped_samples + senior.job_samples - samples)

    members = tuple(_with_capacity(member, reports[member.id]) for member in record.members)
    record = _with_throughput(record, step - record.step, samples, now)
    return record.replace(step=step, time=now, members=members, samples=record.samples + samples)


def _with_capacity(member: Member, report: Report) -> Member:
    if report.max_share is not None:
        member = member.replace(max_share=report.max_share)
    if report.speed is not None:
        member = member.replace(speed=report.speed)
    return member.replace(wants_standby=report.wants_standby)


def _with_throughput(record: JobRecord, steps: int, samples: int, now: float) -> JobRecord:
    # The job stands still until a node has joined, perhaps for days if it is the first one after a stop.
    begin = max([record.time, *(event.time for event in record.events if event.kind == "joined")])
    seconds = now - begin
    if steps <= 0 or seconds <= 0:  # the nodes' clocks may differ
        return record
    step_seconds = seconds / steps
    if record.step_seconds is not None:
        weight = max(steps * record.step_seconds / _SMOOTHING_SECONDS, steps / (record.step + steps))
        weight = min(weight, 1.0)
        step_seconds = weight * step_seconds + (1 - weight) * record.step_seconds
    samples_per_step = sum(member.stop - member.start for member in record.members) or samples / steps
    return record.replace(step_seconds=step_seconds, throughput=samples_per_step / step_seconds or None)


def assign_shares(record: JobRecord) -> JobRecord:
    """Return the record with the global batch divided among its members."""
    batch = record.spec.batch
    if batch is None:
        return record
    unit = record.spec.microbatch or 1
    capacities = []
    for member in record.members:
        minimum = member.min_share
        if record.spec.microbatch is not None:  # a micro-batch for each worker, of which the last may be smaller
            minimum = max(minimum, unit * (len(member.shards) - 1) + 1)
        capacities.append(
            Capacity(speed=member.speed, minimum=minimum, maximum=member.max_share, local_samples=member.local_samples)
        )
    previous = [member.stop - member.start for member in record.members]
    offered = []
    for member, capacity in zip(record.members, capacities, strict=True):
        if member.wants_standby and member.local_samples is None:
            offered.append(replace(capacity, maximum=0))
        else:
            offered.append(capacity)
    shares = divide(batch, offered, unit=unit, previous=previous)
    if sum(shares) < batch:
        shares = divide(batch, capacities, unit=unit, previous=previous)
    ranges = share_ranges(shares)
    members = []
    for member, positions in zip(record.members, ranges, strict=True):
        members.append(member.replace(start=positions.start, stop=positions.stop))
    return record.replace(members=tuple(members))
