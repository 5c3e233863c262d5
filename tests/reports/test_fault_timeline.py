"""Tests for the timeline of faults."""

from math import inf

from geartrain.core.trace.fault_event import FaultEvent
from geartrain.reports.fault_timeline import fault_figure
from geartrain.reports.loader import read_run
from tests.reports.html_helpers import figure_html
from tests.reports.run_folders import make_record, write_run


def make_faulty_run(folder):
    record = make_record(2)
    end = record.logs[0].end
    record.incidents = [
        FaultEvent(begin=end / 4, end=inf, what="dies", where="node-1", ranks=(1,)),
        FaultEvent(begin=0.0, end=end / 8, what="loses 1 %", where="node-0.up", ranks=(0,)),
    ]
    return read_run(write_run(folder, record))


def test_figure_shows_faults(tmp_path):
    figure = figure_html(fault_figure(make_faulty_run(tmp_path)))
    assert "Injected faults" in figure
    assert 'class="zoom"' in figure  # the script fails on a timeline without it
    for expected in ("node-1: dies", "node-0.up: loses 1 %"):
        assert expected in figure


def test_run_without_faults_has_no_figure(tmp_path):
    assert fault_figure(read_run(write_run(tmp_path, make_record(2)))) is None
