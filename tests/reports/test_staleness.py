"""Tests for the histogram of gradient staleness."""

import json

from geartrain.core.trace.run_files import STEPS_FILE
from geartrain.reports.page import report_html
from geartrain.reports.run_figures import MAX_HISTOGRAM_BINS, staleness_figure
from tests.reports.html_helpers import figure_html
from tests.run_results import make_result


def run_with_steps(path, rows):
    path.mkdir(exist_ok=True)
    lines = "".join(json.dumps({"begin": 0.0, "end": 1.0, **row}) + "\n" for row in rows)
    return make_result(strategy="async_sgd", workers=2).write(path, {STEPS_FILE: lines.encode()})


def test_histogram_counts_scalars_and_lists_of_all_ranks(tmp_path):
    rows = [
        {"rank": 0, "step": 0, "staleness": 2.0},
        {"rank": 2, "step": 0, "staleness": [0, 1, 1], "dropped": [5]},
        {"rank": 1, "step": 0, "loss": 1.0},
    ]
    html = figure_html(staleness_figure(run_with_steps(tmp_path, rows)))
    for expected in (
        "staleness 0: 1 used",
        "staleness 1: 2 used",
        "staleness 2: 1 used",
        "staleness 5: 1 dropped",
    ):
        assert expected in html
    assert "mean 1 of 4 gradients; 1 more were dropped" in html


def test_run_without_staleness_has_no_figure(tmp_path):
    run = run_with_steps(tmp_path, [{"rank": 0, "step": 0, "loss": 1.0}])
    assert staleness_figure(run) is None and "Staleness" not in report_html([run])


def test_wide_range_is_binned(tmp_path):
    run = run_with_steps(tmp_path, [{"rank": 0, "step": 0, "staleness": list(range(100))}])
    html = report_html([run])
    assert html.count(": 5 used") == 20 <= MAX_HISTOGRAM_BINS
    assert "staleness 0 to 4: 5 used" in html
