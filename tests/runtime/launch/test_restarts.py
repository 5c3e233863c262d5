"""Tests of restarting trainings and scripts on the real engine."""

from pathlib import Path

import pytest
from geartrain.user_scripts.real.launch import launch_script

from geartrain.common.errors import ConfigurationError, RankFailed
from geartrain.runtime.real.engine import RealEngine
from geartrain.simulator.cluster.files import load_cluster
from geartrain.simulator.simulated.engine import SimulatedEngine
from geartrain.strategies import parse
from geartrain.training.trace.time_breakdown import compute_run_time_breakdown
from geartrain.training.trainer import Trainer
from tests.conformance.tasks import CurveFitTask
from tests.runtime.crashing_task import DiesOnce

CLUSTER = load_cluster("ethernet-1g")
STEPS = 24
EXAMPLE = Path(__file__).parents[3] / "examples" / "restart.py"
SCRIPT = str(Path(__file__).with_name("restarted_script.py"))


def run(text, folder, workers=2, **options):
    main = Trainer(strategy=parse(text), task=DiesOnce(folder=str(folder)), steps=STEPS, batch=12)
    return RealEngine(timeout=60, **options).run(main, CLUSTER, workers=workers)


@pytest.mark.extended
@pytest.mark.multi
def test_training_resumes_from_checkpoint_with_identical_losses(tmp_path):
    record = run("ddp", tmp_path, max_restarts=1)
    (restart,) = record.restarts
    assert (restart.step, restart.workers) == (10, 2)
    assert restart.why == "rank 1 (worker) was killed by SIGKILL in step 15"
    assert 0 < restart.lost_work < restart.time < restart.resumed
    assert len(compute_run_time_breakdown(record).finished_steps()) == STEPS and not record.lost
    uninterrupted = Trainer(strategy=parse("ddp"), task=CurveFitTask(), steps=STEPS, batch=12)
    expected = SimulatedEngine().run(uninterrupted, CLUSTER, workers=2)
    assert [result.losses for result in record.results] == [result.losses for result in expected.results]


@pytest.mark.extended
@pytest.mark.multi
def test_local_updates_restart_from_their_checkpoint_too(tmp_path):
    record = run("local_sgd:period=4", tmp_path, workers=3, max_restarts=1)
    (restart,) = record.restarts
    assert restart.workers == 3 and restart.step < 15 and not record.lost
    assert restart.why == "rank 1 (worker) was killed by SIGKILL in step 15"
    assert len(compute_run_time_breakdown(record).finished_steps()) == STEPS and all(record.results)


@pytest.mark.extended
@pytest.mark.multi
def test_script_restarts_up_to_max_restarts(tmp_path, capfd, caplog):
    record = launch_script(SCRIPT, [str(tmp_path / "state.pt"), "3"], ranks=2, timeout=60, max_restarts=2)
    assert [restart.why for restart in record.restarts] == ["rank 1 (worker) was killed by SIGKILL"] * 2
    assert all(restart.lost_work > 0 for restart in record.restarts)
    out = capfd.readouterr().out
    assert [f"[0] attempt {number} begins with step {number}" in out for number in range(3)] == [True] * 3
    assert "rank 1 (worker) was killed by SIGKILL; all ranks restart (2 of at most 2)" in caplog.messages
    with pytest.raises(RankFailed, match="was killed by SIGKILL") as caught:
        launch_script(SCRIPT, [str(tmp_path / "other.pt"), "3"], ranks=2, timeout=60, max_restarts=1)
    assert len(caught.value.record.restarts) == 1


@pytest.mark.extended
@pytest.mark.multi
def test_restart_example_resumes_after_rank_is_killed(tmp_path, capfd):
    record = launch_script(str(EXAMPLE), [str(tmp_path / "model.pt")], ranks=4, timeout=60, max_restarts=1)
    assert [restart.workers for restart in record.restarts] == [4]
    out = capfd.readouterr().out
    assert "[0] begins with step 0" in out and "[0] begins with step 10" in out and "[0] step 20" in out


def test_negative_max_restarts_raises():
    with pytest.raises(ConfigurationError, match="max_restarts -1"):
        RealEngine(max_restarts=-1)
