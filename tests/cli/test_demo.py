import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from geartrain.reports.loader import read_runs
from geartrain.reports.ranking import rank_runs
from tests.job_server import require_nats_server

EXAMPLES = Path(__file__).parents[2] / "examples"
ISOLATION = Path(__file__).parents[1] / "isolation"


@pytest.mark.extended
@pytest.mark.multi
@pytest.mark.timeout(600)
def test_demo_trains_predicts_compares_and_survives_a_killed_node(workdir, monkeypatch):
    require_nats_server()
    monkeypatch.setenv("PYTHONPATH", str(ISOLATION), prepend=os.pathsep)  # no network and no system datasets
    done = subprocess.run([sys.executable, EXAMPLES / "demo.py"], capture_output=True, text=True, cwd=workdir)
    assert done.returncode == 0, done.stdout + done.stderr
    lines = done.stdout.splitlines()
    assert max(map(len, lines)) <= 80 and lines[-1].endswith("runs/demo/report.html")
    out = workdir / "runs" / "demo"

    (training,) = read_runs([out / "train"])
    assert (training.setup.engine, training.setup.workers) == ("real", 2)
    num_correct = int(re.search(r"(\d+) of 360", done.stdout)[1])
    assert num_correct / 360 == pytest.approx(training.quality.metric)
    assert training.quality.metric > 0.95

    compared = read_runs([out / "compare"])
    reached_target = {run.setup.strategy for run in compared if not run.error and run.quality.metric >= 0.9}
    assert reached_target >= {"parameter_server", "peer_to_peer", "ddp:exchange=ring", "gear"}
    # Gear's last layers step on 16 samples. One worker with a small batch is about as fast.
    (verdict,) = rank_runs(compared)
    assert verdict.one_worker.batch < 128 and verdict.scaling.speedup < 1.5

    (elastic,) = read_runs([out / "elastic"])
    assert [event["kind"] for event in elastic.nodes.job_events if event["step"] > 0] == ["joined", "failed"]
    assert elastic.steps == training.steps
    assert elastic.quality.metric == pytest.approx(training.quality.metric, abs=0.02)

    assert (out / "report.html").read_text().count("<article") == 3
