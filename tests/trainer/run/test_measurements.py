"""Tests of the numbers that a result takes from the ranks' logs."""

import math

from geartrain.core.trace.rank_log import StepLogEntry
from geartrain.core.trace.time_breakdown import compute_run_time_breakdown
from geartrain.trainer.run.measurements import with_measurements
from tests.core.trace.logs import rank, record, straggler_run
from tests.reports.run_folders import make_record
from tests.run_results import make_result


def measure(run):
    return with_measurements(make_result(strategy="ddp"), run, compute_run_time_breakdown(run))


def test_loss_is_weighted_by_samples_and_time_starts_at_the_first_step():
    logs = [rank(0, end=9.0), rank(1, end=9.0)]
    logs[0].steps += [
        StepLogEntry(0, 5.0, 7.0, {"loss": 1.0, "samples": 1}),
        StepLogEntry(1, 8.0, 9.0, {"loss": math.nan, "samples": 1}),
    ]
    logs[1].steps.append(StepLogEntry(0, 5.5, 8.0, {"loss": 4.0, "samples": 2}))
    result = measure(record(*logs))
    assert (result.quality.losses, result.timing.loss_times[1]) == ({1: 3.0}, 3.0)


def test_losses_ignore_servers():
    run = make_record(3, steps=2, server=True)
    for entry in run.logs[2].steps:
        entry.values["loss"] = 99.0
    assert measure(run).quality.losses == {1: 2.0, 2: 1.0}


def test_result_has_the_totals_waits_and_counters_of_the_ranks():
    run = straggler_run()
    run.logs[1].counts.update(exchanges=3.0)
    result = measure(run)
    assert result.nodes.waits == [(0, 1, 3.0)] and result.nodes.counts == {1: {"exchanges": 3.0}}
    assert [row["compute"] for row in result.nodes.ranks] == [4.0, 7.0]
