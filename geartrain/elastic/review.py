"""The rules that keep one faulty node from corrupting a job. They are pure functions of the members' reports."""

from __future__ import annotations

import math
from collections.abc import Mapping

from geartrain.common.job_record import JobRecord, Member, ReplicaSummary, Report

MAX_STRIKES = 3

# Distances between replicas, relative to the norm of the weights. In 100 steps on a CPU, AdamW's kernels drift apart by
# 4e-9, and Muon's precisions by up to 2e-3 (`python -m benchmarks replica-drift`). Unlike GPUs were not measured.
_DRIFT_DISTANCE = 1e-5
_EVICTION_DISTANCE = 1e-2
_STEPS_BETWEEN_REPAIRS = 100
"""A repair costs a download. And if a node updates its weights in another way, that must add up and be noticed."""


def review_replicas(record: JobRecord, reports: Mapping[str, Report], now: float) -> JobRecord:
    """Return the record without the members whose weights are far from the job's. The round must then be repeated."""
    reference, distances = _distances_from_majority(record, reports)
    for member, (distance, epsilon) in distances.items():
        if distance > _eviction_limit(epsilon):
            detail = "its weights are not finite"
            if math.isfinite(distance):
                detail = (
                    f"its weights differ from those of {reference} by {distance:.1%}; "
                    "check its hardware, and that it clips, schedules and updates like the others"
                )
            record = record.without(member.id).with_event("evicted", member, now, detail)
    return record


def repair_drift(record: JobRecord, reports: Mapping[str, Report], now: float) -> JobRecord:
    """Return the record of a commit, in which the members whose weights have drifted download the job's."""
    reference, distances = _distances_from_majority(record, reports)
    for member, (distance, epsilon) in distances.items():
        repairs = [event.step for event in record.events if event.kind == "repaired" and event.node_id == member.id]
        is_too_soon = bool(repairs) and record.step < repairs[-1] + _STEPS_BETWEEN_REPAIRS
        if distance > _drift_limit(epsilon) and not is_too_soon:
            detail = f"its weights have drifted from those of {reference} by {distance:.1e} of their norm"
            record = record.without(member.id).with_event("repaired", member, now, detail)
            record = record.replace(joining=(*record.joining, member.replace(needs_repair=True)))
    return record


def _drift_limit(epsilon: float) -> float:
    return max(_DRIFT_DISTANCE, epsilon / 4)


def _eviction_limit(epsilon: float) -> float:
    return max(_EVICTION_DISTANCE, 8 * epsilon)


def _distances_from_majority(
    record: JobRecord, reports: Mapping[str, Report]
) -> tuple[str, dict[Member, tuple[float, float]]]:
    """Return the name of the member that most agree with, and each one's distance from it and rounding error."""
    replicas = {}
    for member in record.members:
        replica = reports[member.id].replica
        if replica is not None:
            replicas[member] = replica

    def support(member: Member) -> tuple[int, bool, int]:
        own = replicas[member]
        distances = [_distance(other, own) for other in replicas.values()]
        close = sum(distance <= _eviction_limit(own.epsilon) for distance in distances)
        equal = sum(distance <= _drift_limit(own.epsilon) for distance in distances)
        return close, reports[member.id].is_finite, equal

    candidates = [member for member, replica in replicas.items() if math.isfinite(replica.norm)]
    if not candidates:
        return "", {}
    best = max(candidates, key=support)  # the first of equals, which is the most senior
    reference = replicas.pop(best)
    return best.name, {member: (_distance(each, reference), reference.epsilon) for member, each in replicas.items()}


def _distance(replica: ReplicaSummary, reference: ReplicaSummary) -> float:
    """Estimate the distance between two replicas, relative to the norm of the second."""
    if len(replica.projections) != len(reference.projections) or not math.isfinite(replica.norm):
        return math.inf
    distance = math.dist(replica.projections, reference.projections) / math.sqrt(len(reference.projections))
    return distance / (reference.norm or replica.norm or 1.0)


def review_learning_rates(record: JobRecord, reports: Mapping[str, Report], now: float) -> JobRecord:
    """Return the record without the members that follow another schedule. As with the recipe, seniority decides."""
    advice = "use the same schedule on all nodes, and compute it from job.step"
    for member in record.members[1:]:
        if mismatch := reports[member.id].learning_rates.mismatch:
            record = record.without(member.id).with_event("evicted", member, now, f"{mismatch}; {advice}")
    reference = None
    for member in record.members:
        rates = reports[member.id].learning_rates
        if rates.may_differ and reference is None:
            break  # among the others, it is unknown which one has the job's schedule
        if rates.may_differ or not rates.values:
            continue
        if reference is None:
            reference = member
        elif difference := rates.difference_from(reports[reference.id].learning_rates, reference.name):
            detail = f"{difference}; {advice}"
            record = record.without(member.id).with_event("evicted", member, now, detail)
    return record


def review_clipping(record: JobRecord, reports: Mapping[str, Report], now: float) -> JobRecord:
    """Return the record without the members that clip their gradients in another way than the most senior one."""
    senior = record.members[0]
    expected = reports[senior.id].clipping
    if expected is None:
        return record
    for member in record.members:
        clipping = reports[member.id].clipping
        if clipping not in (None, expected):
            detail = f"its gradient clipping is {clipping}, but {expected} on {senior.name}; use the same on all nodes"
            record = record.without(member.id).with_event("evicted", member, now, detail)
    return record


def review_updates(record: JobRecord, reports: Mapping[str, Report], now: float) -> tuple[JobRecord, bool]:
    """Return the record with the consequences of non-finite updates, and whether the round may be committed.

    If not, it is undone, including all residuals, and repeated with a weight of zero for the members at fault.
    """
    active = [member for member in record.members if not member.is_muted]
    faulty = [member for member in active if not reports[member.id].is_finite]
    reason = "its update was not finite"
    if active and not faulty and not all(reports[member.id].is_result_finite for member in record.members):
        faulty = [max(active, key=lambda member: reports[member.id].update_norm or 0.0)]
        reason = "its update was so large that the exchange overflowed"

    if len(faulty) == len(active):
        failure = f"no node had a finite update after step {record.step}; lower the learning rate, or check the data"
        return record.replace(failure=failure), False

    for member in faulty:
        strikes = member.strikes + 1
        if strikes >= MAX_STRIKES:
            detail = f"{reason}, {strikes} rounds in a row; check its data, its precision and its hardware"
            record = record.without(member.id).with_event("evicted", member, now, detail)
        else:
            muted = member.replace(strikes=strikes, is_muted=True)
            members = tuple(muted if other.id == member.id else other for other in record.members)
            record = record.replace(members=members).with_event("rejected", member, now, reason)
    if faulty:
        return record, False
    return record.replace(members=tuple(_after_commit(each, reports[each.id]) for each in record.members)), True


def _after_commit(member: Member, report: Report) -> Member:
    if member.is_muted:
        return member.replace(is_muted=False)
    if report.update_norm is None:  # standing by or evaluating proves nothing
        return member
    return member.replace(strikes=0)
