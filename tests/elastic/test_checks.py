"""Which node is evicted, repaired or muted, given the reports of a round."""

import math

import pytest
import torch

from geartrain.common.job_record import JobRecord, JobSpec, Member, Report
from geartrain.elastic import replica_summary
from geartrain.elastic.checks import repair_drift, review_round
from geartrain.elastic.workers import merge_reports

WEIGHTS, NOISE = torch.randn(2, 5000, generator=torch.Generator().manual_seed(0))


def job_of(names):
    members = tuple(Member(id=name, name=name) for name in names)
    spec = JobSpec(strategy="ddp")
    return JobRecord(main_id=members[0].id, spec=spec, round_id="r", state_id="s", members=members)


def report_of(weights, round_id="r"):
    report = Report(update_norm=1.0, replica=replica_summary.summarize_replica([weights], round_id, 1))
    return Report.model_validate_json(report.encode())


def events_of(record):
    return [f"{event.name} {event.kind}" for event in record.events]


@pytest.mark.parametrize(
    ("distances", "expected"),
    [
        ([0, 2e-7], []),
        ([0, 1e-3], ["b repaired"]),
        ([1e-3, 0, 0], ["b repaired", "c repaired"]),
        ([0, 0.1], ["b evicted"]),
        ([0.1, 0, 0, 0.1], ["b evicted", "c evicted"]),
        ([0, math.nan], ["b evicted"]),
    ],
)
def test_the_main_nodes_weights_are_the_reference(distances, expected):
    reports = {name: report_of(WEIGHTS + distance * NOISE) for name, distance in zip("abcd", distances, strict=False)}
    record, is_accepted = review_round(job_of(reports), reports, 0.0)
    assert is_accepted == (not record.events)
    assert events_of(repair_drift(record, reports, 0.0) if is_accepted else record) == expected


def test_every_value_of_a_large_model_is_compared_in_some_round(monkeypatch):
    monkeypatch.setattr(replica_summary, "VALUES_PER_STEP", 700)
    for position in (0, 2500, 4999):
        weights = WEIGHTS.clone()
        weights[position] += 100
        num_noticed = sum(report_of(weights, str(index)) != report_of(WEIGHTS, str(index)) for index in range(64))
        assert 0 < num_noticed < 20


@pytest.mark.parametrize("is_faulty", [False, True])
def test_nodes_may_have_different_numbers_of_workers_and_each_worker_counts(is_faulty):
    shards = [report_of(WEIGHTS), report_of(NOISE)]
    last = report_of(2 * NOISE) if is_faulty else shards[1]
    reports = {"a": merge_reports(shards, (0, 1)), "b": merge_reports([*shards, shards[0], last], (0, 1, 0, 1))}
    record, _ = review_round(job_of("ab"), reports, 0.0)
    assert events_of(repair_drift(record, reports, 0.0)) == ["b evicted"] * is_faulty


@pytest.mark.parametrize(
    ("norms", "remains"),
    [
        ([math.nan, math.inf, math.nan], False),
        ([math.nan, math.nan, 1.0, math.nan, math.nan], True),
        ([math.nan, None, math.nan, None, math.nan], False),
    ],
)
def test_three_failures_in_a_row_evict_and_only_a_finite_update_ends_the_row(norms, remains):
    record = job_of("ab")
    for norm in norms:
        record, is_accepted = review_round(record, {"a": Report(update_norm=1.0), "b": Report(update_norm=norm)}, 0.0)
        assert is_accepted == (norm in (None, 1.0))
        if not is_accepted:
            record, is_accepted = review_round(record, {"a": Report(update_norm=1.0), "b": Report()}, 0.0)
            assert is_accepted
    assert (record.member("b") is not None) == remains


@pytest.mark.parametrize(
    ("norms", "recent_norm", "rejected"),
    [
        ([1, 101], 1, "b"),
        ([101, 1], 1, "a"),
        ([1, 1e6, 1e6], 1, "bc"),
        ([1, 99], 1, ""),
        ([1, 101], 2, ""),  # its data may always give larger updates
        ([1e6, 1e6], 1, ""),  # a spike of the whole training
        ([1e6], 1, ""),
        ([1e6, None], 1, ""),
        ([1e6, 0], 1, ""),
        ([1, 1e6], 0, ""),
    ],
)
def test_an_update_must_exceed_both_the_others_and_the_recent_ones_to_be_rejected(norms, recent_norm, rejected):
    reports = {name: Report(update_norm=norm) for name, norm in zip("abc", norms, strict=False)}
    record, is_accepted = review_round(job_of(reports), reports, 0.0, recent_norm)
    assert (events_of(record), is_accepted) == ([f"{name} rejected" for name in rejected], not rejected)


@pytest.mark.parametrize(
    ("main_rates", "rates", "expected"),
    [
        ([(9, 0, 0.1)], [(9, 0, 0.2)], ["b evicted"]),
        ([(9, 0, 0.1), (9, 1, 0.5)], [(9, 0, 0.1), (9, 1, 0.4)], ["b evicted"]),
        ([(9, 0, 0.1), (9, 1, 0.5)], [(9, 0, 0.2), (9, 1, 0.4)], ["b evicted"]),
        ([(9, 0, 0.1)], [(9, 0, 0.1 + 1e-8)], []),
        ([(9, 0, 0.1)], [(8, 0, 0.2)], []),
        ([(9, 0, 0.1)], [], []),
        ([], [(9, 0, 0.2)], []),
    ],
)
def test_learning_rates_are_compared_with_the_main_nodes_of_the_same_step(main_rates, rates, expected):
    reports = {
        name: Report(learning_rates=tuple(own))
        for name, own in zip("abc", [main_rates, rates, main_rates], strict=True)
    }
    record, is_accepted = review_round(job_of(reports), reports, 0.0)
    assert (events_of(record), is_accepted) == (expected, not expected)
