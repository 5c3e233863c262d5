"""What the release has stored opens with today's code, and training continues from it. See README.md."""

import json
import shutil
from pathlib import Path

import pytest
from safetensors.torch import load_file

import geartrain as gt
from geartrain.checkpoint.files import read_checkpoint_metadata
from geartrain.reports.loader import read_runs
from tests.plain_loop import train_plain
from tests.pool.machines import Machines
from tests.python_path import python_path
from tests.stored.programs import (
    BATCH,
    CASES,
    EPOCHS,
    ROWS,
    STEPS,
    STOP,
    loss_of,
    make_model,
    make_optimizer,
    make_scheduler,
    weights_of,
)
from tests.stored.released import FIXTURES, copy_last_run, copy_pool, skip_without

pytestmark = [pytest.mark.multi, pytest.mark.timeout(400)]

TRAININGS = [case for case in CASES if case not in ("compare", "search")]
BATCHES = list(ROWS.split(BATCH)) * EPOCHS


def plain_loop(batches):
    """Return the final weights and the losses."""
    model = make_model()
    losses = train_plain(model, batches, loss_of, make_optimizer, make_scheduler)
    return weights_of(model), losses


# Importing Lightning reads the machine's fonts, which `make test` refuses.
@pytest.mark.extended_unless(case=[case for case in TRAININGS if not case.startswith("lightning")])
@pytest.mark.parametrize("case", TRAININGS)
def test_training_continues_to_the_weights_of_an_uninterrupted_run(case, copy_fixture, run_program):
    copy_fixture(case)
    if case.endswith(("diloco", "delay")):  # these are not plain loops
        expected = json.loads((FIXTURES / "uninterrupted.json").read_text())[case]
    else:
        expected, _ = plain_loop([ROWS] * STEPS if case.startswith(("transformers", "lightning")) else BATCHES)
    assert run_program(case, resume=True) == {"result": pytest.approx(expected, abs=1e-5)}


@pytest.mark.parametrize(("case", "workers"), [("train-ddp", 2), ("train-elastic", 1)])
def test_a_run_folder_has_its_results_and_its_model(case, workers, copy_fixture):
    copy_fixture(case)
    weights, losses = plain_loop(BATCHES[:STOP])
    damage = []
    (run,) = read_runs([Path("run")], damage.append)
    assert (run.steps, run.setup.batch, damage) == (STOP, BATCH, [])
    assert list(run.quality.losses.values()) == pytest.approx(losses, abs=1e-5)
    model = make_model()
    model.load_state_dict(load_file("run/model/model.safetensors"))
    assert weights_of(model) == pytest.approx(weights, abs=1e-5)
    checkpoint = read_checkpoint_metadata(Path(f"run/checkpoints/step-{STOP:08d}"))
    checkpoint.verify_checksums()
    assert (checkpoint.step, checkpoint.num_workers) == (STOP, workers)


def test_a_comparison_continues_with_more_steps(copy_fixture, run_program):
    copy_fixture("compare")
    _, losses = plain_loop(BATCHES)
    saved, *_ = read_runs([Path("run")])
    assert list(saved.quality.losses.values()) == pytest.approx(losses[:STOP], abs=1e-5)
    assert saved.baseline is not None
    assert run_program("compare", resume=True) == {"result": pytest.approx(losses, abs=1e-5)}
    assert read_runs([Path("run")])[0].resumed_from == STOP


def test_a_search_keeps_its_race(copy_fixture, run_program):
    copy_fixture("search")
    before = json.loads(Path("run/search.json").read_text())
    assert run_program("search", resume=True) == {"result": None}
    # They include wall-clock times, so none has been trained again.
    assert json.loads(Path("run/search.json").read_text())["stretches"] == before["stretches"] != {}


def test_a_pool_keeps_its_users_and_their_rights(tmp_path):
    copy_pool(tmp_path / "pool")
    server = gt.JobServer(tmp_path / "pool")
    laptop = gt.Invite.load(FIXTURES / "laptop.invite")
    assert (laptop.user, laptop.token, laptop.can_launch, laptop.min_nodes) == (
        "laptop",
        "not-a-secret-laptop",
        False,
        1,
    )
    assert server.serves(laptop)
    assert (server.invite.token, server.invite.can_launch) == ("not-a-secret-owner", True)
    assert server.invited_names() == ["laptop", "desktop"]
    server.add_invite("tablet")  # which writes the file again
    assert server.add_invite("laptop") == laptop
    desktop = server.add_invite("desktop")
    assert (desktop.token, desktop.can_launch) == ("not-a-secret-desktop", True)


@pytest.mark.extended
def test_an_interrupted_run_continues_with_run_resume(tmp_path):
    skip_without("transformers")
    with Machines(tmp_path) as machines:
        project = machines.folder("desktop")
        copy_last_run(project, tmp_path / "desktop-pool", tmp_path / "cache")
        # Only the record tells the run's checkpoint from the later one of another experiment.
        shutil.copytree(project / f"output/checkpoint-{STOP}", project / "output/checkpoint-99")
        variables = {"XDG_CACHE_HOME": str(tmp_path / "cache"), "PYTHONPATH": python_path(Path(__file__).parents[2])}
        output = machines.run("desktop", "run", "--resume", **variables).output
    assert "resuming sft.py --fast" in output and "checkpoint-99" not in output
    assert f"step {STOP}." not in output and f"step {STOP + 1}." in output
    expected, _ = plain_loop([ROWS] * STEPS)
    assert json.loads((project / "weights.json").read_text()) == pytest.approx(expected, abs=1e-5)
