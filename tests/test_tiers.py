"""The tiers together run each test once, a part gets all of its tests, and a soak resumes."""

import time

import pytest

from tests.deadline import MAX_CASES_OF_SMALL_FILE

SUITE = """
import pytest

def test_plain(): pass

@pytest.mark.extended
def test_extended(): pass

@pytest.mark.emu
def test_emulated(): pass

@pytest.mark.extended
@pytest.mark.slow
def test_slow(): pass

@pytest.mark.extended_unless(name=["a"], workers=[2, 3])
@pytest.mark.parametrize("workers", [1, 2])
@pytest.mark.parametrize("name", ["a", "b"])
def test_cases(name, workers): pass
"""

STRATEGY_SUITE = """
import pytest

@pytest.mark.slow
def test_diloco_in_name(): pass

@pytest.mark.parametrize("text", ["ddp", "diloco:period=2", "streaming_diloco"])
def test_parameter(text): text.startswith("diloco")

def test_code(): "gt.DiLoCo()"

def test_other(): "ddp"
"""


def run(pytester, *args):
    pytester.makeini("[pytest]\nmarkers =\n  emu\n  extended\n  extended_unless\n  slow")
    return pytester.inline_run("-p", "tests.tiers", "-p", "tests.selection", "--import-mode=importlib", *args)


def passed(pytester, *args):
    reports, _, _ = run(pytester, *args).listoutcomes()
    return [report.head_line for report in reports]


def test_every_test_is_in_one_tier(pytester):
    pytester.makepyfile(test_suite=SUITE.replace("[2, 3]", "[2]"))
    assert passed(pytester, "--tier", "quick") == ["test_plain", "test_cases[a-2]"]
    assert passed(pytester, "--tier", "slow") == ["test_slow"]
    extended = ["test_extended", "test_emulated", "test_cases[a-1]", "test_cases[b-1]", "test_cases[b-2]"]
    assert passed(pytester, "--tier", "extended") == extended


def test_listing_a_case_that_does_not_exist_is_an_error(pytester):
    pytester.makepyfile(test_suite=SUITE)
    assert len(run(pytester).getfailedcollections()) == 1


def test_a_strategy_gets_its_tests_with_the_slow_ones_last(pytester):
    pytester.makepyfile(test_suite=STRATEGY_SUITE)
    expected = ["test_parameter[diloco:period=2]", "test_code", "test_diloco_in_name"]
    assert passed(pytester, "--part", "diloco") == expected


@pytest.mark.parametrize("part", ["a/b", "tests/a/b", "geartrain/a/b/"])
def test_a_folder_gets_its_tests(pytester, part):
    files = {"tests/a/b/c/test_in": "def test_in(): pass", "tests/a/test_out": "def test_out(): pass"}
    pytester.makepyfile(**files)
    assert passed(pytester, "--part", part) == ["test_in"]
    assert passed(pytester, "--part", part, "tests/a/test_out.py") == []


def test_an_unknown_part_is_an_error(pytester):
    assert run(pytester, "--part", "dilco").ret == pytest.ExitCode.USAGE_ERROR


def test_a_resumed_run_repeats_only_what_did_not_pass(pytester):
    pytester.makepyfile(
        test_suite="""
        import pytest

        @pytest.fixture
        def leak():
            yield
            assert False

        def test_passes(): pass
        def test_fails(): assert False
        def test_leaks(leak): pass
        def test_skips(): pytest.skip()
        """
    )
    run(pytester, "--passed-file", "soak/passed")
    reports = run(pytester, "--passed-file", "soak/passed").getreports("pytest_runtest_logreport")
    assert {report.head_line for report in reports} == {"test_fails", "test_leaks", "test_skips"}


def test_small_and_large_files_together_hold_every_test(pytester):
    suite = "import pytest\n@pytest.mark.parametrize('case', range({}))\ndef test_cases(case): pass"
    limit = MAX_CASES_OF_SMALL_FILE
    pytester.makepyfile(test_small=suite.format(limit), test_large=suite.format(limit + 1))
    assert len(passed(pytester, "-p", "tests.deadline", "--files", "small")) == limit
    assert len(passed(pytester, "-p", "tests.deadline", "--files", "large")) == limit + 1


@pytest.mark.parametrize(("seconds_left", "cases"), [(3600, [1, 2, 3]), (-1, [1])])
def test_after_the_deadline_each_test_runs_one_case(pytester, seconds_left, cases):
    pytester.makepyfile(
        test_large="import pytest\n@pytest.mark.parametrize('case', [1, 2, 3])\ndef test_cases(case): pass",
        test_small="def test_first(): pass\ndef test_second(): pass",
    )
    names = passed(pytester, "-p", "tests.deadline", f"--deadline={time.time() + seconds_left}")
    assert names == ["test_first", "test_second", *(f"test_cases[{case}]" for case in cases)]


@pytest.mark.parametrize("prefix", ["", "def test_it(): "], ids=["module", "function"])
@pytest.mark.parametrize(("ci", "expected"), [("true", [0, 0, 1]), ("", [0, 1, 0])])
def test_missing_library_fails_only_in_ci(pytester, monkeypatch, prefix, ci, expected):
    monkeypatch.setenv("CI", ci)
    pytester.makepyfile(test_suite=f"import pytest\n{prefix}pytest.importorskip('no_such_library')")
    assert [len(reports) for reports in run(pytester).listoutcomes()] == expected
