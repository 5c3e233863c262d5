"""With `--json`, stdout holds nothing else."""

import json

from tests.cli.calls import run_cli

TASK = """
import os

import torch

import geartrain as gt


def loss(model, batch):
    print("from Python")
    os.write(1, b"from a library")
    return model(batch).sum()


task = gt.Task(
    model=lambda: torch.nn.Linear(2, 1),
    train_data=list(torch.ones(64, 2)),
    loss=loss,
    optimizer=lambda model: torch.optim.SGD(model.parameters(), lr=0.1),
)
"""


def test_output_of_a_task_goes_to_stderr(workdir, capfd):
    (workdir / "noisy.py").write_text(TASK)
    command = "train --task noisy.py:task --workers 1 --steps 2 --out run --json"
    code, out, err = run_cli(capfd, *command.split())
    assert code == 0
    assert len(json.loads(out)["quality"]["losses"]) == 2
    assert "from Python" in err and "from a library" in err
