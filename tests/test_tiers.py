"""The tiers run each test once, a part gets all of its tests, a soak resumes, and waiting tests overlap."""

from pathlib import Path

import pytest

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


@pytest.mark.extended
@pytest.mark.multi
def test_workers_start_with_the_largest_waiting_and_computing_files(pytester, monkeypatch):
    suite = """
        import os, pytest

        {mark}
        @pytest.mark.parametrize("case", range({num_cases}))
        def test_cases(case):
            with open(os.environ["PYTEST_XDIST_WORKER"] + ".log", "a") as log:
                print(__name__, file=log)
        """
    pytester.makeini("[pytest]\nmarkers = multi")
    pytester.makepyfile(
        test_a=suite.format(mark="", num_cases=3),
        test_b=suite.format(mark="@pytest.mark.multi", num_cases=3),
        test_c=suite.format(mark="", num_cases=5),
        test_d=suite.format(mark="@pytest.mark.multi", num_cases=4),
    )
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parents[1]))
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    result = pytester.runpytest_subprocess("-p", "xdist.plugin", "-p", "tests.scheduling", "-n2", "--overlap-waiting")
    result.assert_outcomes(passed=15)
    assert {log.read_text().split()[0] for log in pytester.path.glob("gw*.log")} == {"test_c", "test_d"}


@pytest.mark.parametrize("prefix", ["", "def test_it(): "], ids=["module", "function"])
@pytest.mark.parametrize(("ci", "expected"), [("true", [0, 0, 1]), ("", [0, 1, 0])])
def test_missing_library_fails_only_in_ci(pytester, monkeypatch, prefix, ci, expected):
    monkeypatch.setenv("CI", ci)
    pytester.makepyfile(test_suite=f"import pytest\n{prefix}pytest.importorskip('no_such_library')")
    assert [len(reports) for reports in run(pytester).listoutcomes()] == expected
