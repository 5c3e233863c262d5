"""The pure functions from which a node derives the next record: who may join, what is committed, and the shares."""

from __future__ import annotations

from collections.abc import Mapping

from geartrain.common.job_record import JobRecord, JobSpec, Report
from geartrain.common.recipe import Recipe, recipe_differences


def spec_differences(own: JobSpec, job: JobSpec) -> list[str]:
    """Return a line for each difference that keeps a node out of the job."""
    return recipe_differences(_compared_fields(own), _compared_fields(job), "here", "in the job")


def _compared_fields(spec: JobSpec) -> Recipe:
    return {
        "strategy": spec.strategy,
        "batch": str(spec.batch),
        "steps": str(spec.steps),
        "repeats failed steps": str(spec.repeats_steps),
        **spec.recipe,
    }


def review_round(record: JobRecord, reports: Mapping[str, Report], now: float) -> tuple[JobRecord, bool]:
    """Return the record with the consequences of the members' reports, and whether the round may be committed."""
    for member in record.members:
        if not reports[member.id].is_finite:
            return record.without(member.id).with_event("evicted", member, now, "its update was not finite"), False
    return record, True


def account_round(record: JobRecord, reports: Mapping[str, Report], step: int, now: float) -> JobRecord:
    """Return the record with the statistics of a round that is being committed, and that moves the job to `step`."""
    loss = record.loss
    denominator = sum(report.loss_denominator for report in reports.values())
    if denominator > 0:
        loss = sum(report.loss_sum for report in reports.values()) / denominator
    samples = sum(report.samples for report in reports.values())
    return record.replace(step=step, time=now, loss=loss, samples=record.samples + samples)


def assign_shares(record: JobRecord) -> JobRecord:
    """Return the record with the global batch divided among its members."""
    batch = record.spec.batch
    if batch is None:
        return record
    count = len(record.members)
    members = []
    for index, member in enumerate(record.members):
        members.append(member.replace(start=batch * index // count, stop=batch * (index + 1) // count))
    return record.replace(members=tuple(members))
