"""Tests for loading published figures and turning them into report rows."""

import importlib
from pathlib import Path

import pytest

from geartrain.common.errors import ConfigurationError, UnknownNameError
from geartrain.common.usercode.trust_policy import allow_code_from_data_files
from geartrain.papers.validation.published_results import (
    HOLDS,
    KNOWN_MISS,
    MISSED,
    TABLE_LEGEND,
    check_published_results,
    load_published_results,
)

FOLDER = Path(__file__).parents[3] / "geartrain" / "papers" / "studies"
EVIDENCE = 2
BY = 3
BAR = 4
PREDICTED = 6
ERROR = 7
VERDICT = 8

HEAD = 'paper = "one"\ntitle = "A paper, an author, 2020, somewhere"\n'


@pytest.fixture(autouse=True)
def _functions_of_this_module_may_run():
    with allow_code_from_data_files():
        yield


def seven(**given):
    return 7.0 * given.get("times", 1)


def broken(**given):
    raise KeyError("no such layer\nand more")


def leaving(**given):
    raise SystemExit(0)


def nothing(**given):
    return float("nan")


def figure(name="a", function="seven", published="7.0", more="tolerance = 0.1", given="{}"):
    return f"""
[[figure]]
name = "{name}"
setup = "one machine"
published = {published}
location = "table 3"
origin = "read"
predict = "{__name__}:{function}"
args = {given}
{more}
"""


def write(folder, *figures, head=HEAD, name="one.toml"):
    path = folder / name
    path.write_text(head + "".join(figures))
    return path


def test_verdicts_follow_tolerances_and_bounds(tmp_path):
    write(
        tmp_path,
        figure("equal"),
        figure("near", published="6.5"),
        figure("far", published="14.0"),
        figure("times", published="14.0", given="{ times = 2 }"),
        figure("least", published="6.0", more='kind = "at_least"'),
        figure("not least", published="7.5", more='kind = "at_least"'),
        figure("least with room", published="7.5", more='kind = "at_least"\ntolerance = 0.1'),
        figure("most", published="8.0", more='kind = "at_most"'),
        figure("not most", published="6.0", more='kind = "at_most"'),
        figure("absurdly much", published="0.5", more='kind = "at_least"'),
        figure("absurdly little", published="80.0", more='kind = "at_most"'),
        figure("faster at least", published="8.0", more='kind = "at_most"\nother_bound = 7.5'),
    )
    section = check_published_results(tmp_path)
    verdicts = {row[1]: row[VERDICT] for row in section.rows}
    missed = {"far", "not least", "not most", "absurdly much", "absurdly little", "faster at least"}
    assert verdicts == {name: MISSED if name in missed else HOLDS for name in verdicts}
    assert section.missed == 6
    assert section.notes[0] == TABLE_LEGEND
    assert "one, far: predicted 7, published 14 (-50.0%)   MISSED" in section.notes
    assert {row[BAR] for row in section.rows} == {
        "within 10 %",
        "6 to 12",
        "7.5 to 15",
        "6.75 to 15",
        "4.5 to 8",
        "3.5 to 6",
        "0.5 to 1",
        "40.5 to 80",
        "7.5 to 8",
    }
    assert [one["name"] for one in section.details["figures"]] == [row[1] for row in section.rows]
    assert section.details["figures"][0]["setup"] == "one machine"
    assert {row[1]: row[ERROR] for row in section.rows}["near"] == pytest.approx(7 / 6.5 - 1)


@pytest.mark.parametrize(
    ("published", "bound"),
    [("1.515", 'kind = "at_most"'), ("1.515", 'kind = "at_most"\nother_bound = 1.0'), ("1", 'kind = "at_least"')],
)
def test_negligible_gain_does_not_confirm_a_claimed_speedup(tmp_path, published, bound):
    claim = load_published_results(write(tmp_path, figure(published=published, more=bound))).figure[0]
    assert claim.agrees_with(1.3) and not claim.agrees_with(1.004)


def test_recalled_figures_and_orderings_are_not_counted_as_measured(tmp_path):
    write(tmp_path, figure().replace('"read"', '"recalled"'), figure("faster", published="1", more='kind = "at_least"'))
    assert (
        check_published_results(tmp_path).notes[1].endswith(": 1 of 1 orderings, 1 of 1 figures recalled from memory.")
    )


def test_known_miss_is_reported_but_not_counted(tmp_path):
    why = 'tolerance = 0.1\nknown_miss = "the paper has seven and a half"'
    write(
        tmp_path,
        figure("known", published="14.0", more=why),
        figure("also known", published="-14.0", more=why),
        figure("holds by now", more=why),
        figure("new", published="14.0"),
    )
    section = check_published_results(tmp_path)
    assert [row[VERDICT] for row in section.rows] == [KNOWN_MISS, KNOWN_MISS, HOLDS, MISSED]
    assert section.rows[1][ERROR] == pytest.approx(1.5)  # too high by one and a half times its size
    assert (section.missed, section.known_misses) == (1, 2)
    assert section.notes[2] == "one: 2 known to be missed; reason: the paper has seven and a half"


def test_evidence_kinds_are_counted_separately(tmp_path):
    write(
        tmp_path,
        figure("measured"),
        figure("missed", published="14.0"),
        figure("bound", published="6.0", more='kind = "at_least"'),
        figure("derived").replace('"read"', '"derived"'),
        figure("fitted", more="tolerance = 0.1\nfitted = true"),
    )
    section = check_published_results(tmp_path)
    assert [row[EVIDENCE] for row in section.rows] == ["measured", "measured", "bound", "derived", "fitted"]
    assert {row[BY] for row in section.rows} == {"formula"}
    assert section.notes[1] == (
        "Predicted within tolerance by formulas for one paper: 1 of 2 measured figures, 1 of 1 bounds, "
        "1 of 1 analytical models, 1 of 1 fitted figures."
    )


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"function": "broken"}, "KeyError: 'no such layer"),
        ({"function": "nothing"}, "returned nan"),
        ({"function": "absent"}, "AttributeError"),
        ({"function": "leaving"}, "SystemExit"),
    ],
)
def test_prediction_error_counts_as_miss_and_others_continue(tmp_path, changes, message):
    write(tmp_path, figure("first", **changes), figure("second"))
    section = check_published_results(tmp_path)
    first, second = section.rows
    assert first[VERDICT].startswith("cannot be predicted: ") and message in first[VERDICT]
    assert "\n" not in first[VERDICT]
    assert first[PREDICTED] is None and first[ERROR] is None
    assert second[VERDICT] == HOLDS
    assert section.missed == 1 and "cannot be predicted" in section.notes[2]


def test_unknown_strategy_counts_as_miss(tmp_path):
    setting = '{ strategy = "not_yet", cluster = "ethernet-1g", workload = { parameters = 8 }, ranks = 2, batch = 2 }'
    text = figure(given=setting).replace(f"{__name__}:seven", "geartrain.papers.validation.predicted_metrics:step_time")
    write(tmp_path, text)
    section = check_published_results(tmp_path)
    assert section.rows[0][VERDICT].startswith("cannot be predicted: unknown strategy 'not_yet'")
    assert section.rows[0][BY] == "commands"
    assert section.missed == 1


@pytest.mark.parametrize(
    ("text", "value"), [("1.27", 1.27), ("3", 3.0), ('"38 ms"', 0.038), ('"10 Gbit/s"', 1.25e9), ('"98 MB"', 98e6)]
)
def test_published_values_are_parsed_to_si_units(tmp_path, text, value):
    assert load_published_results(write(tmp_path, figure(published=text))).figure[0].published == value


@pytest.mark.parametrize(
    ("figures", "message"),
    [
        ([figure(more="tolerence = 0.1")], r"figure\[0\].tolerence: .*'tolerance'"),
        ([figure(more="")], r"figure\[0\]: needs a tolerance"),
        ([figure(more='kind = "about"')], r"figure\[0\].kind: 'about'"),
        (
            [figure(published='"38"')],
            r"figure\[0\].published: '38' .*unit",
        ),
        ([figure(published="true")], r"figure\[0\].published: True"),
        ([figure(published="0")], "figure of 0"),
        ([figure(), figure()], "two figures are named 'a'"),
        ([figure().replace("location =", "# location =")], r"figure\[0\].location: missing"),
        ([figure().replace(":seven", ".seven")], r"figure\[0\].predict: .*function name"),
        ([figure().replace('"read"', '"guessed"')], r"figure\[0\].origin: 'guessed'"),
        ([figure(more="tolerance = 0.1\nother_bound = 8.0")], r"figure\[0\]: other_bound"),
        ([figure(more='kind = "at_least"\nother_bound = 6.0')], "lower bound 7 .* 6"),
        ([figure(published="-7.0", more='kind = "at_least"')], "must be two-sided"),
        ([], "figure: missing"),
        (["figure = []"], "figure: is empty"),
    ],
)
def test_invalid_file_error_names_the_problem(tmp_path, figures, message):
    path = write(tmp_path, *figures)
    with pytest.raises(ConfigurationError, match=message):
        load_published_results(path)


def test_invalid_toml_raises(tmp_path):
    path = write(tmp_path, "[[figure")
    with pytest.raises(ConfigurationError, match="is not valid TOML"):
        load_published_results(path)


def test_only_selected_paper_files_are_read(tmp_path):
    write(tmp_path, figure("a"))
    write(tmp_path, figure("b"), head=HEAD.replace('"one"', '"two"'), name="two.toml")
    (tmp_path / "grid.toml").write_text("ranks = [2, 4]\n")
    assert [row[0] for row in check_published_results(tmp_path).rows] == ["one", "two"]
    assert [row[0] for row in check_published_results(tmp_path, ["two"]).rows] == ["two"]
    with pytest.raises(UnknownNameError, match="did you mean 'two'"):
        check_published_results(tmp_path, ["twoo"])
    write(tmp_path, figure("c"), name="three.toml")
    with pytest.raises(ConfigurationError, match=r"'one' .*another file"):
        check_published_results(tmp_path)
    with pytest.raises(ConfigurationError, match="there is no folder"):
        check_published_results(tmp_path / "absent")


def bundled_study_files():
    return [path for path in sorted(FOLDER.glob("*.toml")) if "[[figure]]" in path.read_text()]


@pytest.mark.parametrize("path", bundled_study_files(), ids=lambda path: path.stem)
def test_bundled_files_load_and_their_functions_exist(path):
    paper = load_published_results(path)
    assert paper.paper == path.stem
    for one in paper.figure:
        module, _, name = one.predict.partition(":")
        assert callable(getattr(importlib.import_module(module), name))


@pytest.mark.matrix
@pytest.mark.parametrize(
    ("paper", "known_misses"), [("daso", 2), ("dreamddp", 0), ("leading-edge", 1), ("ps-p2p-ring", 0)]
)
def test_selected_papers_have_no_new_misses(paper, known_misses):
    section = check_published_results(FOLDER, [paper])
    assert section.missed == 0 and sum(row[VERDICT] != HOLDS for row in section.rows) <= known_misses


@pytest.mark.extended
def test_survey_all_reduce_figures_are_within_tolerance():
    figures = [
        one for one in load_published_results(FOLDER / "comm-survey.toml").figure if one.name.startswith("BSP-A2A")
    ]
    assert len(figures) == 24
    assert [one.name for one in figures if not one.agrees_with(one.compute_prediction())] == []
