"""A pytest plugin that divides the tests between `make test`, CI and `make soak`.

A test without a mark is quick: `make test` runs it. CI adds those marked `extended`, and `make soak` runs those marked
`slow`. Without `--tier`, pytest runs every selected test.

A parametrized test that is too costly to run whole names the cases that matter most, with marks on its parameters or
with `@pytest.mark.extended_unless(workers=[3], strategy=["ddp"])`. That leaves a case in `make test` only if each named
parameter has one of the listed values. `matrix_case` divides a matrix between CI and the soak.
"""

import os
import re
import sys

import pytest

TIERS = ("quick", "extended", "slow")

SOAK_TIMEOUT = 900
"""Seconds after which a test of `make soak` counts as hung, unless it sets its own limit."""

_NEEDS_LINUX = re.compile("emulation needs Linux|No module named 'pyroute2'")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--tier", choices=TIERS, help="run only the tests of this tier")


def matrix_case(*values, in_ci: bool):
    """Return a case of a matrix, which is `slow` unless CI runs it."""
    return pytest.param(*values, marks=[] if in_ci else [pytest.mark.slow])


def slow(*values):
    """Return a case that CI leaves to `make soak`, because it runs another of its kind."""
    return matrix_case(*values, in_ci=False)


def seeds(count: int, *, in_ci: int):
    """Return the seeds of a property test, of which CI runs `in_ci`."""
    return [matrix_case(seed, in_ci=seed < in_ci) for seed in range(count)]


def tier_of(item: pytest.Item) -> str:
    if item.get_closest_marker("slow"):
        return "slow"
    # An emulated network needs the machine's namespaces, and `make test` has only the first environment.
    for name in ("extended", "emu", "gpu", "newest_torch"):
        if item.get_closest_marker(name):
            return "extended"
    return "quick"


@pytest.hookimpl(wrapper=True)
def pytest_pycollect_makeitem():
    """This hook sees all cases of a test function, even if the command line selects one."""
    collected = yield
    if isinstance(collected, list) and collected:
        _mark_unlisted_cases(collected)
    return collected


def _mark_unlisted_cases(cases: list[pytest.Function]) -> None:
    selection = cases[0].get_closest_marker("extended_unless")
    if selection is None:
        return
    listed = []
    for case in cases:
        if all(case.callspec.params[name] in values for name, values in selection.kwargs.items()):
            listed.append(case)
        else:
            case.add_marker("extended")
    # Otherwise a renamed case would leave `make test` without notice.
    for name, values in selection.kwargs.items():
        for value in values:
            if not any(case.callspec.params[name] == value for case in listed):
                pytest.fail(f"{cases[0].originalname} has no case with {name}={value!r}", pytrace=False)


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    for item in items:
        if item.get_closest_marker("slow") and not item.get_closest_marker("timeout"):
            item.add_marker(pytest.mark.timeout(SOAK_TIMEOUT))
    tier = config.getoption("tier")
    if tier is not None:
        items[:] = [item for item in items if tier_of(item) == tier]


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport():
    report = yield
    return _fail_if_dependency_is_missing(report)


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector: pytest.Collector):
    report = yield
    if sys.platform != "linux" and report.failed and _NEEDS_LINUX.search(report.longreprtext):
        report.outcome = "skipped"
        report.longrepr = (str(collector.path), 0, "imports the emulator, which needs Linux")
    return _fail_if_dependency_is_missing(report)


def _fail_if_dependency_is_missing(report):
    """In CI, turn a skip for a missing library or browser into a failure. Missing hardware is still a skip."""
    if os.environ.get("CI") and report.skipped and isinstance(report.longrepr, tuple):
        reason = report.longrepr[2]
        if "could not import" in reason or "not installed" in reason:
            report.outcome, report.longrepr = "failed", f"CI must install every test dependency. {reason}"
    return report
