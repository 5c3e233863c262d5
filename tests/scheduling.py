"""A pytest plugin that runs tests that wait beside tests that compute.

Tests marked `multi` spend much of their time waiting for processes, servers and timeouts, which leaves cores idle. With
`--overlap-waiting`, one worker of xdist fills those gaps with the other tests, so give it one worker more than there
are cores. A file stays on one worker, and so its fixtures are built once.
"""

from collections import defaultdict
from pathlib import Path

import pytest
from xdist.scheduler import LoadFileScheduling
from xdist.workermanage import WorkerController


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--overlap-waiting", action="store_true", help="with -n, run waiting tests beside computing ones")


def pytest_configure(config: pytest.Config) -> None:
    if config.getoption("overlap_waiting"):
        config.option.loadscopereorder = False  # xdist would sort the files by their number of cases
        config.pluginmanager.register(OverlapWaiting())


class OverlapWaiting:
    @pytest.hookimpl(trylast=True)
    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> None:
        """Put the waiting files first and the computing files last, with the longest ones at the two ends."""
        cases_by_file: dict[Path, list[pytest.Item]] = defaultdict(list)
        for item in items:
            cases_by_file[item.path].append(item)
        waiting = []
        computing = []
        for cases in sorted(cases_by_file.values(), key=_expected_length, reverse=True):
            if _mostly_waits(cases):
                waiting.append(cases)
            else:
                computing.append(cases)
        items[:] = [item for cases in [*waiting, *reversed(computing)] for item in cases]

    @pytest.hookimpl(optionalhook=True)
    def pytest_xdist_make_scheduler(self, config: pytest.Config, log) -> LoadFileScheduling:
        return TwoEndedScheduling(config, log)


class TwoEndedScheduling(LoadFileScheduling):
    """The last worker takes files from the end of the queue, and all others from its start."""

    def _assign_work_unit(self, node: WorkerController) -> None:
        if node is self.nodes[-1]:
            last_file = next(reversed(self.workqueue))
            self.workqueue.move_to_end(last_file, last=False)
        super()._assign_work_unit(node)


def _mostly_waits(cases: list[pytest.Item]) -> bool:
    """A test with processes takes about ten times as long as one without."""
    num_waiting = sum(1 for case in cases if case.get_closest_marker("multi"))
    return 10 * num_waiting >= len(cases) - num_waiting


def _expected_length(cases: list[pytest.Item]) -> int:
    """Return a file's length in ordinary tests. One that sets its own timeout counts as twenty."""
    return sum(20 if case.get_closest_marker("timeout") else 1 for case in cases)
