"""`geartrain train --pool` as a fixed job that loses machines."""

import shutil
import time

import psutil
import pytest
import torch

import geartrain as gt
from geartrain.checkpoint.files import list_checkpoints
from geartrain.checkpoint.final_model import read_final_weights
from tests.pool.machines import Machines

pytestmark = [pytest.mark.extended, pytest.mark.multi, pytest.mark.timeout(600)]

# With PAUSE it hangs in step 6, so that a machine can be lost at a known point.
TASK = """
import os, time
import torch
import geartrain as gt

steps = 0

def after_step(*_):
    global steps
    steps += 1
    while steps == 6 and "PAUSE" in os.environ:
        time.sleep(1)

def task():
    inputs = torch.randn(96, 4, generator=torch.Generator().manual_seed(0))
    return gt.Task(
        model=lambda: torch.nn.Linear(4, 1),
        train_data=torch.utils.data.TensorDataset(inputs, inputs.sum(1, keepdim=True)),
        loss=lambda model, batch: torch.nn.functional.mse_loss(model(batch[0]), batch[1]),
        after_step=after_step,
        optimizer=lambda model: torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9),
    )
"""


def kill_machine(join):
    processes = [psutil.Process(join.process.pid)]
    processes += processes[0].children(recursive=True)
    for process in processes:
        process.suspend()  # or a watchdog would let the ranks save
    for process in processes:
        process.kill()
    join.process.wait()


def wait_for_checkpoint(folder):
    deadline = time.monotonic() + 60
    while not any((path / "checkpoint.json").exists() for path in list_checkpoints(folder / "checkpoints")):
        assert time.monotonic() < deadline
        time.sleep(0.1)


@pytest.mark.parametrize("returns", [True, pytest.param(False, marks=pytest.mark.slow)])
def test_job_resumes_after_a_kill_and_a_wiped_disk(tmp_path, returns):
    with Machines(tmp_path) as machines:
        invite = machines.run("main", "invite", "a", "--address", "127.0.0.1:0").invite
        join = machines.start("a", "join", invite, PAUSE="1").wait_for("Connected")
        project = machines.folder("main")
        task = f"{tmp_path / 'job.py'}:task"  # outside the project, so the other machine has it under another path
        (tmp_path / "job.py").write_text(TASK)
        # The strategy is not elastic, and by default takes all machines.
        flags = [f"--task={task}", "--strategy=zero1", "--batch=8", "--steps=12", "--checkpoint-every=4"]
        run = machines.start("main", "train", "--pool", *flags, "--out=run", "--overwrite")
        run.wait_for("step 1/")
        wait_for_checkpoint(project / "run")
        kill_machine(join)
        shutil.rmtree(tmp_path / "a-pool")
        if returns:
            machines.start("a", "join", invite)
        run.wait()
    assert "resuming on" in run.output
    assert f"on {1 + returns} worker" in run.output
    assert "resumed" in run.output.lower()
    assert "failed" not in run.output

    expected = gt.train(task, batch=8, steps=12, engine="simulated").model.state_dict()
    torch.testing.assert_close(read_final_weights(project / "run" / "final-weights"), dict(expected))
