"""Ranks of real runs that begin again: a training from its last checkpoint, a script from what it has saved."""

from pathlib import Path

import pytest

from geartrain.common.errors import ConfigurationError, RankFailed
from geartrain.engines.real.engine import RealEngine, launch_script
from geartrain.engines.simulated.engine import SimulatedEngine
from geartrain.perf.cluster.load import load_cluster
from geartrain.perf.trace.split import split
from geartrain.strategies import parse
from geartrain.training.trainer import Training
from tests.conformance.tasks import Curve
from tests.engines.dying import DiesOnce

CLUSTER, STEPS = load_cluster("ethernet-1g"), 24
EXAMPLE = Path(__file__).parents[3] / "examples" / "restart.py"
SCRIPT = str(Path(__file__).with_name("restarted_script.py"))


def run(text, folder, workers=2, **options):
    main = Training(strategy=parse(text), task=DiesOnce(folder=str(folder)), steps=STEPS, batch=12)
    return RealEngine(patience=60, **options).run(main, CLUSTER, workers=workers)


@pytest.mark.multi
def test_training_goes_on_from_its_last_checkpoint_with_the_same_numbers(tmp_path):
    record = run("synchronous", tmp_path, max_restarts=1)
    (restart,) = record.restarts
    assert (restart.step, restart.workers) == (10, 2)
    assert restart.why == "rank 1 (worker) was killed by SIGKILL in step 15"
    assert 0 < restart.lost_work < restart.time < restart.resumed
    assert len(split(record).finished()) == STEPS and not record.lost
    calm = Training(strategy=parse("synchronous"), task=Curve(), steps=STEPS, batch=12)
    expected = SimulatedEngine().run(calm, CLUSTER, workers=2)
    assert [result["losses"] for result in record.results] == [result["losses"] for result in expected.results]


@pytest.mark.multi
def test_another_worker_takes_the_place_of_a_lost_one_with_the_state_of_a_peer(tmp_path):
    record = run("local_sgd:period=4", tmp_path, workers=3, max_restarts=1)
    (restart,) = record.restarts
    assert (restart.workers, restart.lost_work) == (3, 0) and not record.lost
    assert restart.why == "worker 1 was killed by SIGKILL in step 15"
    assert len(split(record).finished()) == STEPS and all(record.results)


@pytest.mark.multi
def test_a_script_begins_again_as_often_as_it_may(tmp_path, capfd):
    record = launch_script(SCRIPT, [str(tmp_path / "state.pt"), "3"], ranks=2, patience=60, max_restarts=2)
    assert [restart.why for restart in record.restarts] == ["rank 1 (worker) was killed by SIGKILL"] * 2
    assert all(restart.lost_work > 0 for restart in record.restarts)
    out, err = capfd.readouterr()
    assert [f"[0] attempt {number} begins with step {number}" in out for number in range(3)] == [True] * 3
    assert "rank 1 (worker) was killed by SIGKILL; all ranks restart (2 of at most 2)" in err
    with pytest.raises(RankFailed, match="was killed by SIGKILL") as caught:
        launch_script(SCRIPT, [str(tmp_path / "other.pt"), "3"], ranks=2, patience=60, max_restarts=1)
    assert len(caught.value.record.restarts) == 1


@pytest.mark.multi
def test_the_example_goes_on_after_a_rank_was_killed(tmp_path, capfd):
    record = launch_script(str(EXAMPLE), [str(tmp_path / "model.pt")], ranks=4, patience=60, max_restarts=1)
    assert [restart.workers for restart in record.restarts] == [4]
    out = capfd.readouterr().out
    assert "[0] begins with step 0" in out and "[0] begins with step 10" in out and "[0] step 20" in out


def test_a_number_of_restarts_is_a_whole_number():
    with pytest.raises(ConfigurationError, match="max_restarts -1"):
        RealEngine(max_restarts=-1)
