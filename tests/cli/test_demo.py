import re
import subprocess
import sys
from pathlib import Path

import pytest

EXAMPLES = Path(__file__).parents[2] / "examples"


@pytest.mark.extended
@pytest.mark.multi
@pytest.mark.timeout(400)
def test_demo_prints_verdict_and_writes_report(workdir):
    done = subprocess.run([sys.executable, EXAMPLES / "demo.py"], capture_output=True, text=True, cwd=workdir)
    assert done.returncode == 0, done.stdout + done.stderr
    lines = done.stdout.splitlines()
    assert any("On ethernet-1g with 8 workers" in line and "on ethernet-10g with 8" in line for line in lines)
    assert lines[-1].endswith("runs/demo/report.html")
    assert len(list((workdir / "runs" / "demo").glob("*/*/run.json"))) == 1 + 2 * 5


@pytest.mark.extended
@pytest.mark.multi
def test_planned_run_beats_synchronous():
    done = subprocess.run([sys.executable, EXAMPLES / "plan.py"], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    assert re.search(r"^Run\(.*\): 1\.\d+ times as fast as synchronous", done.stdout.splitlines()[-1])
