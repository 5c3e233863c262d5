import json
import re
import subprocess
import sys
from pathlib import Path

import pytest

from geartrain.results.loader import read_runs
from geartrain.results.verdict import rank_runs

EXAMPLES = Path(__file__).parents[2] / "examples"


@pytest.mark.extended
@pytest.mark.multi
@pytest.mark.timeout(400)
def test_demo_trains_compares_and_plans_into_one_report(workdir):
    done = subprocess.run([sys.executable, EXAMPLES / "demo.py"], capture_output=True, text=True, cwd=workdir)
    assert done.returncode == 0, done.stdout + done.stderr
    lines = done.stdout.splitlines()
    assert max(map(len, lines)) <= 80 and lines[-1].endswith("runs/demo/report.html")
    out = workdir / "runs" / "demo"
    assert "accuracy 0.9" in lines[2] and (out / "train" / "model" / "model.safetensors").is_file()
    runs = json.loads((out / "compare" / "compare.json").read_text())
    reached = {run["strategy"].partition(":")[0] for run in runs if run["time_to_target"]}
    assert reached == {"parameter_server", "ddp", "gear", "diloco"}
    assert rank_runs(read_runs([out / "compare"]))[0].pays
    page = (out / "report.html").read_text()
    assert all(title in page for title in ("Training loss", "Time to target", "Memory at its peak"))


@pytest.mark.slow
@pytest.mark.multi
def test_planned_run_beats_synchronous():
    done = subprocess.run([sys.executable, EXAMPLES / "plan.py"], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    assert re.search(r"^Run\(.*\): 1\.\d+ times as fast as ddp", done.stdout.splitlines()[-1])
