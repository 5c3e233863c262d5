"""Tests for the ranking chart and the order of the runs table."""

from dataclasses import replace

from geartrain.report.charts import BEST_RUN_LABEL_PREFIX
from geartrain.report.glossary import COLUMN_DEFINITIONS
from geartrain.report.ranking import MAX_RANKING_BARS, best_runs, ranking_figure, sort_best_first
from geartrain.report.summary import group_runs
from tests.report.html_helpers import figure_html, runs_table_html
from tests.report.test_summary import FAST, SLOW

TWO_WORKERS = replace(FAST, workers=2, step_time=0.001)
FAILED = replace(FAST, strategy="ring", step_time=None, error="RankFailed")


def ranking_html(*runs):
    (group,) = group_runs(runs)
    return figure_html(ranking_figure(group))


def test_fastest_run_with_the_most_workers_comes_first():
    assert sort_best_first([FAILED, SLOW, TWO_WORKERS, FAST]) == [FAST, SLOW, TWO_WORKERS, FAILED]
    assert best_runs([FAILED, SLOW, TWO_WORKERS, FAST]) == [FAST]
    assert best_runs([FAST]) == []


def test_each_cluster_has_its_own_best_run():
    other = [replace(run, cluster="ethernet-10g") for run in (SLOW, FAST)]
    assert sort_best_first([SLOW, *other, FAST]) == [FAST, SLOW, other[1], other[0]]
    assert best_runs([SLOW, *other, FAST]) == [FAST, other[1]]


def test_time_to_target_takes_precedence():
    first, last = replace(SLOW, time_to_target=1.0), replace(TWO_WORKERS, time_to_target=2.0)
    assert sort_best_first([FAST, last, first]) == [first, last, FAST]
    html = ranking_html(FAST, last, first)
    assert "Time to target" in html and "not reached" in html
    assert html.index("parameter_server, 4 workers") < html.index("ddp, 2 workers")


def test_chart_marks_the_best_run():
    html = ranking_html(SLOW, TWO_WORKERS, FAST)
    assert f"{BEST_RUN_LABEL_PREFIX}ddp" in html and "Step time with 4 workers" in html
    assert html.count(BEST_RUN_LABEL_PREFIX) == 1 and BEST_RUN_LABEL_PREFIX not in ranking_html(FAST)
    many = [replace(FAST, strategy=f"s{i}", step_time=0.01 + i) for i in range(MAX_RANKING_BARS + 3)]
    assert "3 more runs are in the table" in ranking_html(*many)


def test_table_marks_the_best_run_and_defines_its_columns():
    table = runs_table_html([SLOW, FAST])
    assert table.count('<tr class="best">') == 2  # in the main and the extra table
    assert table.index(f"{BEST_RUN_LABEL_PREFIX}ddp") < table.index("parameter_")
    assert f'title="{COLUMN_DEFINITIONS["exposed comm."]}"' in table
    assert "runs, the best first" not in table
    assert "14 runs, the best first" in runs_table_html([FAST] * 14)
