"""A pytest plugin that divides the tests between `make test`, `make test-all` and `make soak`.

Without `--tier`, pytest runs every selected test.
"""

import math
import os
import re
import sys
import zlib
from collections import defaultdict

import pytest

MATRIX_STRIDE = 7
"""`make test` runs one in this many cases of a matrix. A prime, so that the sample does not follow one axis."""

MAX_QUICK_CASES = 6
"""Of that sample, `make test` leaves all but this many, evenly spaced, to `make test-all`."""

CASES_PER_STRIDE = 2
"""`make test-all` runs this many cases in each stride, and `make soak` the others."""

SOAK_TIMEOUT = 900
"""Seconds after which a test of `make soak` counts as hung, unless it sets its own limit."""

_NEEDS_LINUX = re.compile("emulation needs Linux|No module named 'pyroute2'")
_NEEDS_SANDBOX = re.compile("no sandbox works here, so")

_OWN_RUN = ("slow", "cuda_build", "frameworks")
"""Markers of tests that belong to neither tier, because the Makefile selects them separately."""


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--tier", choices=["quick", "extended"], help="run `make test`, or what `make test-all` adds")


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    _divide_matrices(items)
    for item in items:
        if item.get_closest_marker("slow") and not item.get_closest_marker("timeout"):
            item.add_marker(pytest.mark.timeout(SOAK_TIMEOUT))
    tier = config.getoption("tier")
    if tier is not None:
        items[:] = [item for item in items if _tier_of(item) == tier]


def _tier_of(item: pytest.Item) -> str | None:
    if any(map(item.get_closest_marker, _OWN_RUN)):
        return None
    if item.get_closest_marker("extended"):
        return "extended"
    return "quick"


def _divide_matrices(items: list[pytest.Item]) -> None:
    """Mark all but a fixed sample of each matrix as extended or slow. Each test's sample starts at another case."""
    matrices = defaultdict(list)
    for item in items:
        if item.get_closest_marker("matrix") and _tier_of(item) is not None:
            matrices[item.nodeid.partition("[")[0]].append(item)
    for name, cases in matrices.items():
        first = zlib.crc32(name.encode()) % min(len(cases), MATRIX_STRIDE)
        sample = cases[first::MATRIX_STRIDE]
        quick = sample[:: math.ceil(len(sample) / MAX_QUICK_CASES)]
        for index, case in enumerate(cases):
            position = (index - first) % MATRIX_STRIDE
            if position >= CASES_PER_STRIDE:
                case.add_marker("slow")
            elif case not in quick:
                case.add_marker("extended")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport():
    report = yield
    if report.failed and not os.environ.get("CI"):
        refusal = _NEEDS_SANDBOX.search(report.longreprtext + report.capstderr)
        if refusal:
            report.outcome = "skipped"
            report.longrepr = (report.location[0], 0, "no sandbox works on this machine")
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
