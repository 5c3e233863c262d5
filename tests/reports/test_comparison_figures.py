"""Tests for the data and captions of the report's figures."""

import re

from geartrain.reports.comparison_figures import (
    LineStyles,
    consensus_distances,
    consensus_figures,
    scaling_figures,
    step_breakdown_figure,
)
from geartrain.reports.entries import best_entries
from geartrain.reports.learning_curves import learning_curve_figures
from geartrain.reports.loader import read_runs
from geartrain.reports.run_figures import MAX_WAIT_HEATMAP_CELLS, link_traffic_figure, rank_wait_heatmap
from tests.reports.html_helpers import figure_html
from tests.reports.run_folders import make_record, write_grid, write_run
from tests.reports.test_verdict import FAST


def test_wait_matrix_opacity_grows_with_the_wait():
    ranks = [{"rank": 0}, {"rank": 1, "role": "server"}]
    html = figure_html(
        rank_wait_heatmap(FAST.with_nodes(ranks=ranks, waits=[(0, 1, 2.0), (1, 0, 1.0), (1, None, 0.5)]))
    )
    assert re.findall(r'aria-label="rank[^>]* opacity="([\d.]+)"', html) == ["1", "0.6", "0.4"]
    assert "rank 0 waited 2 s for rank 1 (server)" in html and ">other<" in html
    assert "rank 1 (server) waited 500 ms for another rank, a queue or a sleep" in html


def test_dense_wait_matrix_keeps_the_longest_waits():
    waits = [(i, j, float(64 * i + j)) for i in range(64) for j in range(64) if i != j]
    html = figure_html(rank_wait_heatmap(FAST.with_nodes(waits=waits)))
    assert html.count('aria-label="rank') == MAX_WAIT_HEATMAP_CELLS
    assert "rank 63 waited 68.2 min for rank 62" in html and "rank 0 waited" not in html


def test_link_chart_shows_the_busiest_links_first():
    html = figure_html(link_traffic_figure(FAST.with_traffic(link_bytes={f"l{i}": float(i) for i in range(40)})))
    assert html.index(">l39<") < html.index(">l30<") and ">l3<" not in html
    assert "24 more links are not shown" in html


def test_comparison_has_breakdown_scaling_and_loss_charts(tmp_path):
    runs = read_runs([write_grid(tmp_path)])
    entries, styles = best_entries(runs), LineStyles.from_runs(runs)
    assert figure_html(step_breakdown_figure(entries)).count("analytical model: 7 ms") == 4
    (throughput,) = scaling_figures(entries, styles)
    assert throughput.chart
    by_time, by_step, by_bytes = learning_curve_figures(entries, styles)
    assert ">simulated training time (ms)<" in figure_html(by_time) and by_step.chart and by_bytes.chart


def test_consensus_distance_is_plotted_if_it_was_logged(tmp_path):
    record = make_record(2)
    for rank, log in enumerate(record.logs):
        log.steps[1].values["consensus_distance"] = 1.0 + rank
        log.steps[3].values["consensus_distance"] = 0.5
    runs = read_runs([write_run(tmp_path / "a", record), write_run(tmp_path / "b", make_record(2))])
    assert [consensus_distances(run) for run in runs] == [[(2, 1.5), (4, 0.5)], []]
    (consensus,) = consensus_figures(best_entries(runs), LineStyles.from_runs(runs))
    assert re.findall(r"from the mean: ([\d.]+)", figure_html(consensus)) == ["1.5", "0.5"]


def test_figures_without_data_explain_why():
    entries, styles = best_entries([FAST]), LineStyles.from_runs([FAST])
    assert not scaling_figures(entries, styles)
    assert "workloads do not train" in learning_curve_figures(entries, styles)[0].caption
