"""The two test tiers and the soak together run each test once, and CI does not skip for a missing library."""

import pytest

SUITE = """
import pytest

def test_plain(): pass

@pytest.mark.extended
def test_extended(): pass

@pytest.mark.matrix
@pytest.mark.parametrize("case", range(7))
def test_matrix(case): pass
"""


def run(pytester, source, *args):
    pytester.makeini("[pytest]\nmarkers =\n  extended\n  matrix\n  slow")
    pytester.makepyfile(source)
    return pytester.inline_run("-p", "tests.tiers", *args).listoutcomes()


def test_no_test_is_in_both_tiers(pytester):
    quick, extended = (
        {report.head_line for report in run(pytester, SUITE, "--tier", tier)[0]} for tier in ("quick", "extended")
    )
    assert "test_plain" in quick and "test_extended" in extended
    assert (len(quick), len(extended), quick & extended) == (2, 2, set())


def test_soak_runs_the_rest_of_a_large_matrix(pytester):
    suite = SUITE.replace("range(7)", "range(77)")
    parts = []
    for selection in (["--tier", "quick"], ["--tier", "extended"], ["-m", "slow"]):
        passed, _, _ = run(pytester, suite, *selection)
        parts.append({report.head_line for report in passed})
    assert [len(part) for part in parts] == [7, 17, 55]
    assert len(set.union(*parts)) == 79


def test_a_large_matrix_of_extended_tests_is_divided_too(pytester):
    suite = SUITE.replace("range(7))", "range(77))\n@pytest.mark.extended")
    selections = (["--tier", "quick"], ["--tier", "extended"], ["-m", "slow"])
    assert [len(run(pytester, suite, *selection)[0]) for selection in selections] == [1, 23, 55]


@pytest.mark.parametrize("prefix", ["", "def test_it(): "], ids=["module", "function"])
@pytest.mark.parametrize(("ci", "expected"), [("true", [0, 0, 1]), ("", [0, 1, 0])])
def test_missing_library_fails_only_in_ci(pytester, monkeypatch, prefix, ci, expected):
    monkeypatch.setenv("CI", ci)
    outcomes = run(pytester, f"import pytest\n{prefix}pytest.importorskip('no_such_library')")
    assert [len(reports) for reports in outcomes] == expected
