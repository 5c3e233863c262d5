"""The checks that keep one faulty node from corrupting a job. They are pure functions of what the nodes report."""

from __future__ import annotations

import math
import re
import statistics
from collections.abc import Mapping, Sequence

from geartrain.common.job_record import JobRecord, JobSpec, Member, ReplicaSummary, Report
from geartrain.common.recipe import Recipe, recipe_differences

MAX_STRIKES = 3

OUTLIER_FACTOR = 100
"""An update is rejected if it is this many times as large as both the other nodes' and the recent ones."""

# Distances between replicas, relative to the norm of the weights. In 100 steps on a CPU, AdamW's kernels drift apart by
# 4e-9, and Muon's precisions by up to 2e-3 (`python -m benchmarks replica-drift`). Unlike GPUs were not measured.
_DRIFT_DISTANCE = 1e-5
_EVICTION_DISTANCE = 1e-2
_STEPS_BETWEEN_REPAIRS = 100
"""A repair costs a download. And if a node updates its weights in another way, that must add up and be noticed."""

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


def review_replicas(record: JobRecord, reports: Mapping[str, Report], now: float) -> JobRecord:
    """Return the record without the members whose weights are far from the main node's."""
    for member, (distance, epsilon) in _distances_from_main(record, reports).items():
        if distance > _eviction_limit(epsilon) and not _has_omitted_update(record, reports, member):
            detail = "its weights are not finite"
            if math.isfinite(distance):
                detail = (
                    f"its weights differ from those of {record.main.name} by {distance:.1%}; "
                    "check its hardware, and that it clips, schedules and updates like the others"
                )
            record = record.without(member.id).with_event("evicted", member, now, detail)
    return record


def repair_drift(record: JobRecord, reports: Mapping[str, Report], now: float) -> JobRecord:
    """Return the record of a commit, in which the members whose weights have drifted download the job's."""
    for member, (distance, epsilon) in _distances_from_main(record, reports).items():
        repairs = [event.step for event in record.events if event.kind == "repaired" and event.node_id == member.id]
        is_too_soon = bool(repairs) and record.step < repairs[-1] + _STEPS_BETWEEN_REPAIRS
        is_explained = _has_omitted_update(record, reports, member)
        if distance > _drift_limit(epsilon) and (is_explained or not is_too_soon):
            detail = f"its weights have drifted from those of {record.main.name} by {distance:.1e} of their norm"
            if is_explained:
                detail = f"either it or {record.main.name} has skipped an update after its backward pass"
            record = record.without(member.id).with_event("repaired", member, now, detail)
            record = record.replace(joining=(*record.joining, member))
    return record


def _has_omitted_update(record: JobRecord, reports: Mapping[str, Report], member: Member) -> bool:
    """Return whether the script on `member` or on the main node has caused a difference, which is then no fault."""
    return reports[record.main_id].has_omitted_update or reports[member.id].has_omitted_update


def _drift_limit(epsilon: float) -> float:
    return max(_DRIFT_DISTANCE, epsilon / 4)


def _eviction_limit(epsilon: float) -> float:
    return max(_EVICTION_DISTANCE, 8 * epsilon)


def _distances_from_main(record: JobRecord, reports: Mapping[str, Report]) -> dict[Member, tuple[float, float]]:
    """Return each other member's distance from the main node's weights, and the rounding error of those."""
    reference = reports[record.main_id].replica
    if reference is None or not math.isfinite(reference.norm):
        return {}
    distances = {}
    for member in record.members[1:]:
        replica = reports[member.id].replica
        if replica is not None:
            distances[member] = (_distance(replica, reference), reference.epsilon)
    return distances


def _distance(replica: ReplicaSummary, reference: ReplicaSummary) -> float:
    """Estimate the distance between two replicas, relative to the norm of the second."""
    if len(replica.projections) != len(reference.projections) or not math.isfinite(replica.norm):
        return math.inf
    distance = math.dist(replica.projections, reference.projections) / math.sqrt(len(reference.projections))
    return distance / (reference.norm or replica.norm or 1.0)


def review_learning_rates(record: JobRecord, reports: Mapping[str, Report], now: float) -> JobRecord:
    """Return the record without the members whose scripts set other learning rates than the main node's."""
    main = record.main
    expected = {(step, index): rate for step, index, rate in reports[main.id].learning_rates}
    for member in record.members[1:]:
        for step, index, rate in reports[member.id].learning_rates:
            main_rate = expected.get((step, index), rate)
            if not math.isclose(rate, main_rate, rel_tol=1e-3, abs_tol=1e-8):  # a node may compute it in float32
                detail = (
                    f"its learning rate in step {step + 1} was {rate:.6g}, but {main_rate:.6g} on {main.name}; "
                    "use the same schedule on all nodes, and compute it from job.step"
                )
                record = record.without(member.id).with_event("evicted", member, now, detail)
                break
    return record


def review_clipping(record: JobRecord, reports: Mapping[str, Report], now: float) -> JobRecord:
    """Return the record without the members that clip their gradients in another way than the main node."""
    main = record.main
    expected = reports[main.id].clipping
    if expected is None:
        return record
    for member in record.members:
        clipping = reports[member.id].clipping
        if clipping not in (None, expected):
            detail = f"its gradient clipping is {clipping}, but {expected} on {main.name}; use the same on all nodes"
            record = record.without(member.id).with_event("evicted", member, now, detail)
    return record


def review_updates(
    record: JobRecord, reports: Mapping[str, Report], now: float, recent_norm: float
) -> tuple[JobRecord, bool]:
    """Return the record with the consequences of faulty updates, and whether the round may be committed.

    If not, it is undone, including all residuals, and repeated with a weight of zero for the members at fault.
    """
    active = [member for member in record.members if not member.is_muted]
    faults = _find_faults(active, reports, recent_norm)
    if len(faults) == len(active):
        failure = f"no node had a finite update after step {record.step}; lower the learning rate, or check the data"
        return record.replace(failure=failure), False

    for member, reason in faults.items():
        strikes = member.strikes + 1
        detail = f"{reason}, {strikes} rounds in a row; check its data, its precision and its hardware"
        if strikes < MAX_STRIKES:
            muted = member.replace(strikes=strikes, is_muted=True)
            members = tuple(muted if other.id == member.id else other for other in record.members)
            record = record.replace(members=members).with_event("rejected", member, now, reason)
        elif member.id == record.main_id:
            return record.replace(failure=f"the main node {member.name} has failed: {detail}"), False
        else:
            record = record.without(member.id).with_event("evicted", member, now, detail)
    if faults:
        return record, False
    return record.replace(members=tuple(_after_commit(each, reports[each.id]) for each in record.members)), True


def _find_faults(active: list[Member], reports: Mapping[str, Report], recent_norm: float) -> dict[Member, str]:
    """Return the members whose updates must not be applied, with the reason."""
    faults = {member: "its update was not finite" for member in active if not reports[member.id].is_finite}
    if faults or not active:
        return faults
    norms = {member: reports[member.id].update_norm or 0.0 for member in active}
    for member, norm in norms.items():
        # A spike on all nodes, or on a lone one, is part of the training. The median allows for a second faulty node.
        others = [other_norm for other, other_norm in norms.items() if other is not member and other_norm > 0]
        if others and recent_norm > 0:
            ratio = norm / max(statistics.median_low(others), recent_norm)
            if ratio > OUTLIER_FACTOR:
                faults[member] = f"its update was {ratio:,.0f} times as large as the other nodes' and the recent ones"
    if not faults and not all(report.is_result_finite for report in reports.values()):
        faults[max(active, key=norms.__getitem__)] = "its update was so large that the exchange overflowed"
    return faults


def _after_commit(member: Member, report: Report) -> Member:
    if member.is_muted:
        return member.replace(is_muted=False)
    if report.update_norm is None:  # standing by or evaluating proves nothing
        return member
    return member.replace(strikes=0)
