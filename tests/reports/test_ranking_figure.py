"""Tests for the ranking chart and the order of the runs table."""

from geartrain.reports.charts import BEST_RUN_LABEL_PREFIX
from geartrain.reports.glossary import COLUMN_DEFINITIONS
from geartrain.reports.ranking import rank_runs
from geartrain.reports.ranking_figure import MAX_RANKING_BARS, ranking_figure
from geartrain.reports.runs_table import build_runs_table
from tests.reports.html_helpers import figure_html, runs_table_html
from tests.reports.test_verdict import FAILED, FAST, SLOW, TIED, reaching, verdict_of
from tests.run_results import with_fields

TWO_WORKERS = with_fields(FAST, strategy="small", workers=2, step_time=0.001)
STARRED = f"{BEST_RUN_LABEL_PREFIX}ddp"


def ranking_html(*runs):
    return figure_html(ranking_figure(verdict_of(*runs)))


def row_labels(*runs):
    return [row.cells[0].text for row in build_runs_table(runs, rank_runs(runs)).main.rows]


def test_table_follows_the_verdicts():
    assert row_labels(FAILED, SLOW, TWO_WORKERS, FAST) == [STARRED, "servers", "small", "broken"]
    assert row_labels(TIED, FAST) == ["ddp", "ring"]
    other = [run.with_setup(cluster="ethernet-10g") for run in (SLOW, FAST)]
    assert row_labels(SLOW, *other, FAST) == [STARRED, "servers"] * 2


def test_chart_of_times_to_target_names_those_that_missed_it():
    html = ranking_html(*reaching(TIED, None), *reaching(FAST, 2), *reaching(SLOW, 1))
    assert "Time to target" in html and "Not ranked: ring." in html
    assert html.index(f">{BEST_RUN_LABEL_PREFIX}servers<") < html.index(">ddp<")


def test_chart_marks_only_a_winner():
    html = ranking_html(SLOW, TWO_WORKERS, FAST)
    assert STARRED in html and "Step time with 4 workers" in html
    assert html.count(BEST_RUN_LABEL_PREFIX) == 1 and BEST_RUN_LABEL_PREFIX not in ranking_html(FAST, TIED)
    many = [with_fields(FAST, strategy=f"s{i}", step_time=0.01 + i) for i in range(MAX_RANKING_BARS + 3)]
    assert "3 more runs are in the table" in ranking_html(*many)


def test_table_marks_the_best_run_and_defines_its_columns():
    table = runs_table_html([SLOW, FAST])
    assert table.count('<tr class="best">') == 2  # in the main and the extra table
    assert f'title="{COLUMN_DEFINITIONS["exposed comm."]}"' in table
    assert "runs, the best first" not in table
    assert "14 runs, the best first" in runs_table_html([FAST.replace() for _ in range(14)])
