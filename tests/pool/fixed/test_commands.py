"""The commands that run as fixed jobs: `train --pool` with a model that is too large, and `compare --pool`."""

import json

import pytest
import torch

import geartrain as gt
from geartrain.checkpoint.final_model import read_final_weights
from geartrain.reports.loader import read_run
from geartrain.strategies import parse
from tests.pool.machines import Machines

pytestmark = [pytest.mark.extended, pytest.mark.multi, pytest.mark.timeout(600)]

# A replica takes 50 MB with its gradients and its optimizer. Each machine pretends to have the memory in MEMORY.
LARGE_TASK = """
import os
import torch
import geartrain as gt
from geartrain.common import resource_limits

if "MEMORY" in os.environ:
    resource_limits._memory_limits = lambda: iter([int(os.environ["MEMORY"])])

def task():
    return gt.Task(
        model=lambda: torch.nn.Sequential(*(torch.nn.Linear(512, 512) for _ in range(12))),
        train_data=list(torch.randn(16, 512, generator=torch.Generator().manual_seed(0))),
        loss=lambda model, batch: (model(batch) - 1).square().mean(),
        optimizer=lambda model: torch.optim.Adam(model.parameters(), eps=1e-4),
    )
"""


def test_model_that_fits_on_no_machine_is_split_by_their_memory(tmp_path):
    with Machines(tmp_path) as machines:
        invite = machines.run("main", "invite", "a", "--address", "127.0.0.1:0").invite
        machines.start("a", "join", invite, MEMORY="48000000").wait_for("Connected")
        project = machines.folder("main")
        (project / "job.py").write_text(LARGE_TASK)
        flags = ["--task=job.py:task", "--batch=1", "--steps=2", "--out=run"]
        run = machines.run("main", "train", "--pool", *flags, MEMORY="22000000")
    assert "each machine holds some of the layers" in run.output
    assert "failed" not in run.output
    stages = parse(read_run(project / "run").chosen)
    assert stages.name == "pipeline"
    assert int(stages.split_points) <= 5  # the layers of the main node

    expected = gt.train(f"{project / 'job.py'}:task", batch=1, steps=2, engine="simulated").model.state_dict()
    torch.testing.assert_close(read_final_weights(project / "run" / "final-weights"), dict(expected))


@pytest.mark.slow  # in CI, the demo runs `compare --pool`
def test_comparison_has_measurements_and_predictions_and_resumes(tmp_path):
    with Machines(tmp_path) as machines:
        machines.add("main", "a", "--address", "127.0.0.1:0")
        out = machines.folder("main") / "runs"
        flags = ["--task=digits", "--steps=6", "--checkpoint-every=3", "--keep-models", "--out=runs"]
        run = machines.run("main", "compare", "--pool", *flags)
        assert "measured 2 devices on 2 nodes" in run.output
        assert "predicted" in run.output
        results = [read_run(path.parent) for path in sorted(out.glob("*/run.json"))]
        assert [result.setup.strategy for result in results] == ["ddp", "peer_to_peer"]
        for result in results:
            assert (result.setup.engine, result.setup.cluster, result.setup.workers) == ("real", "pool", 2)
            assert result.timing.step_time > 0
            assert result.timing.analytical_step_time > 0
        assert len(list(out.glob("*/model"))) == 2
        assert (out / "report.html").exists()

        machines.run("main", "compare", "--pool", "--resume", "runs", "--steps=9")
        assert {read_run(path.parent).resumed_from for path in out.glob("*/run.json")} == {6}
        assert len(json.loads((out / "compare.json").read_text())) == 2
