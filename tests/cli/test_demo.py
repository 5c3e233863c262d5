import json
import re
import subprocess
import sys
from pathlib import Path

import pytest

from geartrain.reports.loader import read_runs
from geartrain.reports.ranking import rank_runs

EXAMPLES = Path(__file__).parents[2] / "examples"


@pytest.mark.extended
@pytest.mark.multi
@pytest.mark.timeout(400)
def test_demo_finds_a_clear_winner_survives_a_lost_node_and_writes_one_report(workdir):
    done = subprocess.run([sys.executable, EXAMPLES / "demo.py"], capture_output=True, text=True, cwd=workdir)
    assert done.returncode == 0, done.stdout + done.stderr
    lines = done.stdout.splitlines()
    assert max(map(len, lines)) <= 80 and lines[-1].endswith("runs/demo/report.html")
    out = workdir / "runs" / "demo"

    (verdict,) = rank_runs(read_runs([out / "search" / "confirmation"]))
    assert verdict.outcome == "winner" and verdict.beats_one_worker
    assert verdict.winner in done.stdout.partition("The answer")[2]
    assert {"ddp", "single"} <= set(verdict.scope.ranked[1:])

    fault = json.loads((out / "fault" / "run.json").read_text())
    assert list(fault["nodes"]["lost_workers"]) == ["3"]
    assert fault["quality"]["metrics"]["loss"] < 1  # guessing gives 2.3
    assert (out / "fault" / "model" / "model.safetensors").is_file()

    encoded = json.loads((out / "gear" / "run.json").read_text())["quality"]["strategy_metrics"]["items_encoded"]
    assert encoded["40"] < encoded["1"] / 2

    page = (out / "report.html").read_text()
    assert all(title in page for title in ("The race, on one seed", "Training loss", "Memory at its peak"))


@pytest.mark.slow
@pytest.mark.multi
def test_planned_run_beats_synchronous():
    done = subprocess.run([sys.executable, EXAMPLES / "plan.py"], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    assert re.search(r"^Run\(.*\): 1\.\d+ times as fast as ddp", done.stdout.splitlines()[-1])
