"""The statistics that a commit adds to the record of a job, and the deadline that follows from them."""

from __future__ import annotations

from collections.abc import Mapping

from geartrain.common.job_record import JobRecord, Member, Report

MIN_DEADLINE_SECONDS = 30.0

_DEADLINE_FACTOR = 3
_SMOOTHING_SECONDS = 10.0


def account_round(record: JobRecord, reports: Mapping[str, Report], step: int, now: float) -> JobRecord:
    """Return the record with the statistics of a round that is being committed, and that moves the job to `step`."""
    accepted = [reports[member.id] for member in record.members if not (member.strikes or record.is_repeated)]
    denominator = sum(report.loss_denominator for report in accepted)
    if denominator > 0:
        record = record.replace(loss=sum(report.loss_sum for report in accepted) / denominator)

    samples = sum(report.samples for report in accepted)
    main = reports[record.main_id]
    if main.job_samples and not (record.lost or record.is_repeated or main.has_skipped):
        # A node may acknowledge a delayed round early. What it then seems to drop is made up in the next round.
        record = record.replace(dropped_samples=record.dropped_samples + main.job_samples - samples)

    if main.counts_microbatches is not None:
        record = record.replace(spec=record.spec.replace(counts_microbatches=main.counts_microbatches))

    record = record.replace(members=tuple(_with_trial(member, reports[member.id]) for member in record.members))

    positions = dict(record.local_positions)
    for member in record.members:
        position = reports[member.id].local_position
        if member.data_id is not None and position is not None:
            positions[member.data_id] = position

    members = []
    for member in record.members:
        timed_steps = member.timed_steps + (step - record.step if member.share else 0)
        members.append(member.replace(speed=reports[member.id].speed or member.speed, timed_steps=timed_steps))
    record = _with_throughput(record, step - record.step, samples, now)
    is_delayed = any(report.is_delayed for report in reports.values())
    record = record.replace(members=tuple(members), local_positions=positions, is_delayed=is_delayed)
    samples += sum(report.made_up_samples for report in accepted)
    return record.replace(step=step, time=now, samples=record.samples + samples).at_step(step)


def _with_trial(member: Member, report: Report) -> Member:
    return member if report.can_look_ahead is None else member.replace(can_look_ahead=report.can_look_ahead)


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
