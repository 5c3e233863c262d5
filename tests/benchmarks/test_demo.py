import json
import math
import os
import signal
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

import psutil
import pytest
import torch

from benchmarks.demo import __main__ as demo
from benchmarks.demo.nodes import read_until
from benchmarks.demo.project import MIN_STEPS, write_project
from benchmarks.demo.runs import JOINED_LINE
from examples import char_lm
from geartrain.reports.loader import read_runs
from tests.job_server import require_nats_server

ROOT = Path(__file__).parents[2]


def processes_with(marker):
    """Return the other processes that have inherited the variable DEMO_TEST with this value."""
    found = []
    for process in psutil.process_iter():
        with suppress(psutil.Error):
            if process.environ().get("DEMO_TEST") == marker and process.pid != os.getpid():
                found.append(process)
    return found


def assert_nothing_is_left(marker):
    deadline = time.monotonic() + 10
    while processes_with(marker) and time.monotonic() < deadline:
        time.sleep(0.1)
    assert not [process.cmdline() for process in processes_with(marker)]


def read_training(out):
    alone, pool = json.loads((out / "training.json").read_text())["runs"]
    assert [kind for _, kind in pool["events"]][:3] == ["joined", "killed", "joined"]
    assert [step for _, step, _ in pool["steps"]] == [step for _, step, _ in alone["steps"]]
    return alone, pool


@pytest.mark.extended
@pytest.mark.multi
@pytest.mark.timeout(600)
def test_demo_trains_twice_survives_a_killed_node_and_compares(workdir, monkeypatch, capsys):
    require_nats_server()
    monkeypatch.setenv("GEARTRAIN_POOL", str(workdir / "users-pool"))
    monkeypatch.setenv("DEMO_TEST", str(workdir))
    # So short a job would end without the second node, unless it waits for it.
    demo.run_demo(seconds_alone=0, run_options=["--min-nodes", "2"], pool_steps=4)
    assert [line for line in capsys.readouterr().out.splitlines() if len(line) > 80] == []
    assert not (workdir / "users-pool").exists()
    assert not [process for process in processes_with(str(workdir)) if "geartrain-demo-" in str(process.environ())]

    out = workdir / demo.OUT
    alone, pool = read_training(out)
    assert alone["held_out_loss"] < 0.65 * math.log(256)
    assert pool["held_out_loss"] == pytest.approx(alone["held_out_loss"], rel=0.03)
    assert not [message for message in pool["messages"] if "dropped" in message]
    write_project(workdir / "project", MIN_STEPS)
    model = char_lm.CharLM()
    model.load_state_dict(torch.load(out / "model.pt"))
    loss = char_lm.next_byte_loss(model, char_lm.read_windows(workdir / "project" / "held-out.txt"))
    assert loss.item() == pytest.approx(pool["held_out_loss"], abs=1e-3)

    strategies = {"parameter_server", "peer_to_peer", "ddp:exchange=ring", "gear"}
    for part, engine, workers in (("measured", "real", 2), ("simulated", "simulated", 8)):
        runs = read_runs([out / part])
        assert {run.setup.strategy for run in runs} == strategies
        assert {(run.setup.engine, run.setup.workers, run.error) for run in runs} == {(engine, workers, None)}
    assert (out / "report.html").read_text().count("<article") == 3


def start_demo(workdir):
    require_nats_server()
    # The second folder refuses the network and the system's datasets.
    path = os.pathsep.join([str(ROOT), str(ROOT / "tests" / "isolation")])
    return subprocess.Popen(
        [sys.executable, "-m", "benchmarks.demo"],
        cwd=workdir,
        env=os.environ | {"PYTHONPATH": path, "DEMO_TEST": str(workdir)},
        stdout=subprocess.PIPE,
        text=True,
        start_new_session=True,
    )


@pytest.mark.slow
@pytest.mark.multi
@pytest.mark.timeout(900)
def test_whole_demo_with_default_options(workdir):
    with start_demo(workdir) as process:
        output, _ = process.communicate()
    assert process.returncode == 0, output
    alone, pool = read_training(workdir / demo.OUT)
    assert pool["held_out_loss"] == pytest.approx(alone["held_out_loss"], rel=0.02)
    assert_nothing_is_left(str(workdir))


@pytest.mark.slow
@pytest.mark.multi
@pytest.mark.timeout(900)
def test_ctrl_c_leaves_no_process(workdir):
    with start_demo(workdir) as process:
        read_until(process, JOINED_LINE.pattern)
        os.killpg(process.pid, signal.SIGINT)
        process.communicate()
    assert process.returncode == 130
    assert_nothing_is_left(str(workdir))
