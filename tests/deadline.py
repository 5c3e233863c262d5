"""A pytest plugin that fits the tests into CI's time limit, on machines whose speed varies by a factor of two.

`--files` splits the selected tests between two runs. Small files hold most end-to-end tests, and always run whole.
Large ones repeat a few tests for many strategies, and run last. After `--deadline`, a test skips its remaining cases if
one of them has run. So every test still runs, and pytest's summary lists the skipped cases.
"""

import time
from collections import Counter

import pytest

MAX_CASES_OF_SMALL_FILE = 25


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--files", choices=["small", "large"], help="run only the files with few, or many, selected cases")
    parser.addoption("--deadline", type=float, help="from this Unix time on, run only one case of each test")


def pytest_configure(config: pytest.Config) -> None:
    deadline = config.getoption("deadline")
    if deadline is not None:
        config.option.loadscopereorder = False  # xdist would start with the largest files
        config.pluginmanager.register(Deadline(deadline))


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    num_cases = Counter(item.path for item in items)
    if config.getoption("files") == "small":
        items[:] = [item for item in items if num_cases[item.path] <= MAX_CASES_OF_SMALL_FILE]
    elif config.getoption("files") == "large":
        items[:] = [item for item in items if num_cases[item.path] > MAX_CASES_OF_SMALL_FILE]
    if config.getoption("deadline") is not None:
        items.sort(key=lambda item: num_cases[item.path])


class Deadline:
    """Skips a test's further cases after a Unix time."""

    def __init__(self, deadline: float) -> None:
        self.deadline = deadline
        self.tests_that_ran: set[str] = set()

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_setup(self, item: pytest.Item) -> None:
        if time.time() > self.deadline and _test_id(item.nodeid) in self.tests_that_ran:
            item.add_marker(pytest.mark.skip(reason="CI ran out of time; `make test-all` runs these cases"))

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.when == "call" and not report.skipped:
            self.tests_that_ran.add(_test_id(report.nodeid))


def _test_id(node_id: str) -> str:
    return node_id.partition("[")[0]
