"""A pytest plugin that selects the tests of one part or strategy, and resumes a long run."""

import inspect
import re
import sys
from collections import defaultdict
from pathlib import Path

import pytest

from tests.tiers import TIERS, tier_of


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--part", help="run only the tests of a folder, like checkpoint, or of a strategy")
    parser.addoption("--passed-file", type=Path, help="note passed tests in this file, and skip those that it has")


def pytest_configure(config: pytest.Config) -> None:
    part = config.getoption("part")
    if part:
        config.pluginmanager.register(_select_part(part, config.rootpath / "tests"))
    passed_file = config.getoption("passed_file")
    if passed_file:
        config.pluginmanager.register(PassedTests(passed_file, is_worker=hasattr(config, "workerinput")))


class FolderTests:
    """Selects the tests in a folder."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder

    def pytest_ignore_collect(self, collection_path: Path) -> bool | None:
        if collection_path.is_relative_to(self.folder) or self.folder.is_relative_to(collection_path):
            return None
        return True

    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> None:
        items[:] = _quick_first([item for item in items if item.path.is_relative_to(self.folder)])


class StrategyTests:
    """Selects the cases that have a strategy as a parameter, and the tests whose path or code names it."""

    def __init__(self, name: str) -> None:
        self.as_parameter = re.compile(rf"\b{name}\b")
        self.in_code = re.compile(rf"(?<![a-z0-9]){name}(?![a-z0-9])", re.IGNORECASE)

    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> None:
        cases_by_function = defaultdict(list)
        for item in items:
            cases_by_function[item.nodeid.partition("[")[0]].append(item)
        selected = []
        for function_id, cases in cases_by_function.items():
            selected += self._select_cases(function_id, cases)
        items[:] = _quick_first(selected)

    def _select_cases(self, function_id: str, cases: list[pytest.Item]) -> list[pytest.Item]:
        if self.in_code.search(function_id):
            return cases
        with_parameter = [case for case in cases if self.as_parameter.search(case.nodeid.partition("[")[2])]
        if with_parameter:  # code that names the strategy then serves only these cases
            return with_parameter
        if self.in_code.search(_body(cases[0])):
            return cases
        return []


class PassedTests:
    """Appends each test that passes to a file, and leaves out the tests that the file already has."""

    def __init__(self, path: Path, *, is_worker: bool) -> None:
        self.path = path
        self.is_worker = is_worker
        self.passed_before = set(path.read_text(encoding="utf-8").splitlines()) if path.exists() else set()
        self.awaiting_teardown = set()

    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> None:
        items[:] = [item for item in items if _entry(item.nodeid) not in self.passed_before]

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if self.is_worker or not report.passed:  # the controller of xdist gets the same report
            return
        if report.when == "call":
            self.awaiting_teardown.add(report.nodeid)
        elif report.when == "teardown" and report.nodeid in self.awaiting_teardown:
            self.path.parent.mkdir(parents=True, exist_ok=True)
            with self.path.open("a", encoding="utf-8") as file:
                file.write(_entry(report.nodeid) + "\n")

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        if self.passed_before:
            terminalreporter.write_line(f"{len(self.passed_before)} tests passed before; delete {self.path} to repeat")


def _select_part(part: str, tests: Path) -> FolderTests | StrategyTests:
    folder = tests / part.removeprefix("geartrain/").removeprefix("tests/")
    if folder.exists():
        return FolderTests(folder)

    from geartrain.strategies import STRATEGY_REGISTRY

    if part in STRATEGY_REGISTRY:
        return StrategyTests(part)
    raise pytest.UsageError(
        f"the part {part!r} is neither a folder of tests/, like checkpoint, nor a strategy, like diloco. "
        "`geartrain list strategies` shows the strategies."
    )


def _body(item: pytest.Function) -> str:
    """Return a test's source without its decorators, which name the strategies of its other cases."""
    return inspect.getsource(item.function).partition("def ")[2]


def _quick_first(items: list[pytest.Item]) -> list[pytest.Item]:
    return sorted(items, key=lambda item: TIERS.index(tier_of(item)))


def _entry(node_id: str) -> str:
    """Some tests run in several environments."""
    return f"{Path(sys.prefix).name} {node_id}"
