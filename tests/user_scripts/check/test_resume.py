"""A restart shows what a script fails to restore."""

from pathlib import Path

import pytest

import geartrain as gt

SCRIPT = Path(__file__).with_name("resume_script.py")


@pytest.mark.multi
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize(
    ("command", "fixes"),
    [
        pytest.param("late scaler text", ["resume_script.py:26", "GradScaler", "Sort"], marks=pytest.mark.extended),
        pytest.param("--cuda scaler", ["GradScaler"], marks=pytest.mark.slow),
        pytest.param("", [], marks=pytest.mark.slow),
    ],
)
def test_each_bug_gets_its_own_fix(command, fixes, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    report = gt.check_script(SCRIPT, command.split(), workers=1)
    assert report.check("resume-mismatch").status == ("failed" if fixes else "passed"), report
    assert len(report.findings) == len(fixes), report
    assert all(fix in finding.fix for fix, finding in zip(fixes, report.findings, strict=True)), report
