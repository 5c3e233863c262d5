"""The picture that a report begins with, and the order of its table."""

from dataclasses import replace

from geartrain.analysis.report.charts.bars import BEST
from geartrain.analysis.report.glossary import COLUMNS
from geartrain.analysis.report.ranking import MOST, ranked, ranking, winners
from geartrain.analysis.report.table import cells_table
from geartrain.analysis.report.words import facets
from tests.analysis.report.test_words import FAST, SLOW

FEW = replace(FAST, workers=2, step_time=0.001)
FAILED = replace(FAST, strategy="ring", step_time=None, error="RankFailed")


def picture(*runs):
    (facet,) = facets(runs)
    return ranking(facet)


def test_the_fastest_run_with_the_most_workers_comes_first():
    assert ranked([FAILED, SLOW, FEW, FAST]) == [FAST, SLOW, FEW, FAILED]
    assert winners([FAILED, SLOW, FEW, FAST]) == [FAST]
    assert winners([FAST]) == []


def test_each_cluster_has_its_winner():
    other = [replace(run, cluster="ethernet-10g") for run in (SLOW, FAST)]
    assert ranked([SLOW, *other, FAST]) == [FAST, SLOW, other[1], other[0]]
    assert winners([SLOW, *other, FAST]) == [FAST, other[1]]


def test_where_a_target_was_reached_the_time_to_it_decides():
    first, last = replace(SLOW, time_to_target=1.0), replace(FEW, time_to_target=2.0)
    assert ranked([FAST, last, first]) == [first, last, FAST]
    drawn = picture(FAST, last, first)
    assert "Time to target" in drawn and "not reached" in drawn
    assert drawn.index("parameter_server, 4 workers") < drawn.index("synchronous, 2 workers")


def test_the_picture_marks_the_winner():
    drawn = picture(SLOW, FEW, FAST)
    assert f"{BEST}synchronous" in drawn and "Step time with 4 workers" in drawn
    assert drawn.count(BEST) == 1 and BEST not in picture(FAST)
    many = [replace(FAST, strategy=f"s{i}", step_time=0.01 + i) for i in range(MOST + 3)]
    assert "3 more runs are in the table" in picture(*many)


def test_the_table_marks_the_winner_and_explains_its_headings():
    table = cells_table([SLOW, FAST])
    assert table.count('<tr class="best">') == 2  # of the table and of its folded columns
    assert table.index(f"{BEST}synchronous") < table.index("parameter_")
    assert f'title="{COLUMNS["exposed comm."]}"' in table
    assert "runs, the best first" not in table
    assert "14 runs, the best first" in cells_table([FAST] * 14)
