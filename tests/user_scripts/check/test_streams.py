"""`check` reports each race between streams, NCCL and the host with both lines, and none once the wait is there."""

import re
from pathlib import Path

import pytest

import geartrain as gt

pytestmark = [pytest.mark.multi, pytest.mark.extended]
SCRIPT = Path(__file__).with_name("stream_script.py")


def lines_marked(comment):
    return [number for number, line in enumerate(SCRIPT.read_text().splitlines(), 1) if line.endswith(comment)]


def test_races_are_reported_with_both_lines(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    report = gt.check_script(SCRIPT, ["without waits"])
    found = {(int(re.search(r"\.py:(\d+)", race.message)[1]), race.location[1]) for race in report.findings}
    assert found == set(zip(lines_marked("# earlier"), lines_marked("# later"), strict=True)), report
    report = gt.check_script(SCRIPT)
    assert report.check("buffer-in-flight").status == "passed", report
