"""Planned events on the report's time axis: training, what was lost, restarts, and what happened to machines."""

import re
from math import inf

from geartrain.analysis.report.events import TITLE, run_events
from geartrain.analysis.report.reading import read_run
from geartrain.perf.trace.log import Incident, Restart
from tests.analysis.report.folders import record_of, write_run


def disturbed(folder):
    record = record_of(2)
    end = record.logs[0].end
    record.incidents = [
        Incident(begin=end / 4, end=inf, what="dies", where="node-1", ranks=(1,)),
        Incident(begin=0.0, end=end / 8, what="loses 1 %", where="node-0.up", ranks=(0,)),
    ]
    record.restarts = [
        Restart(time=end / 4, resumed=end / 2, step=1, lost_work=end / 8, workers=1, why="node-1 died"),
    ]
    return read_run(write_run(folder, record))


def test_events_and_restarts_are_marked_and_told(tmp_path):
    figure = run_events(disturbed(tmp_path))
    assert TITLE in figure
    for words in ("node-1: dies", "node-0.up: loses 1 %", "lost work: node-1 died", "restart: node-1 died"):
        assert words in figure
    assert re.search(
        r"node-1 died; 1 worker\(s\) went on with step 1 after \S+ ms, \S+ ms of training were lost", figure
    )


def test_a_run_without_events_has_no_such_figure(tmp_path):
    assert run_events(read_run(write_run(tmp_path, record_of(2)))) == ""
