import json
import os
from dataclasses import replace

import pytest

from geartrain.common.errors import ConfigurationError, DeadlockError, NonFiniteLossError, PlacementError, TaskError
from geartrain.perf.cluster import load_cluster
from geartrain.perf.compute.models import DEFAULT_COMPUTE
from geartrain.run.compare.fault_impact import FAULT_IMPACT_FIELDS
from geartrain.run.compare.grid_results import num_runs
from geartrain.run.compare.runner import describe_run_outcome, run_grid
from geartrain.run.compare.single_run import RESULT_KEYS
from geartrain.training.early_stopping import StoppingTargets
from tests.run.compare.fakes import FakeEngine, FakeTimedStrategy, RecordingProgress, grid

_ETHERNET = load_cluster("ethernet-1g")
TWO_NODES = _ETHERNET.model_copy(update={"nodes": (_ETHERNET.nodes[0].model_copy(update={"count": 2}),)})


def test_cells_are_ordered_by_cluster_then_world_size():
    engine = FakeEngine()
    progress = RecordingProgress()
    one = grid(engine=engine, clusters=("ethernet-1g", "ethernet-10g"), ranks=(4, 2))
    comparison = run_grid(one, progress)
    order = [(r.cell.cluster.name, r.cell.ranks, r.cell.strategy.time) for r in comparison.results]
    cells = [(2, 1.0), (2, 2.0), (4, 1.0), (4, 2.0)]
    assert order == [(cluster, *cell) for cluster in ("ethernet-1g", "ethernet-10g") for cell in cells]
    assert len(engine.calls) == num_runs(one) == progress.messages.count("done") == 10


def test_cell_json_has_expected_values():
    result = run_grid(grid(), RecordingProgress()).results[0]
    assert list(result.as_json()) == list(RESULT_KEYS)
    assert result.as_json() == {
        "strategy": "fake:time=1,nbytes=1000",
        "engine": "simulated",
        "cluster": "ethernet-1g",
        "ranks": 2,
        "steps": 4,
        "lost": {},
        "step_time": 1.0,
        "compute": 0.75,
        "exposed_communication": 0.25,
        "wait": 0.0,
        "codec": 0.0,
        "communication": 0.25,
        "hidden_communication": 0.0,
        "residual_memory": 0,
        "bytes_sent_per_rank": 1000,
        "messages_per_rank": 2,
        "final_loss": -0.5,
        "metric": 0.5,
        "time_to_target": None,
        "analytical_step_time": 1.0,
        "out": None,
        **dict.fromkeys(FAULT_IMPACT_FIELDS),
    }


def test_efficiency_is_relative_to_single_worker_compute():
    comparison = run_grid(grid(ranks=(4,)), RecordingProgress())
    assert [comparison.efficiency(result) for result in comparison.results] == [0.25, 0.125]
    without = run_grid(grid(single=None), RecordingProgress())
    assert without.efficiency(without.results[0]) is None


def test_summary_reports_whether_target_was_reached():
    result = run_grid(grid(), RecordingProgress()).results[0]
    assert describe_run_outcome("cell", result).endswith("after 4 steps")
    assert describe_run_outcome("cell", result, StoppingTargets(evaluate_every=2)).endswith("after 4 steps")
    assert describe_run_outcome("cell", result, StoppingTargets(metric=0.9)).endswith(
        "after 4 steps, target not reached"
    )
    reached = replace(result, time_to_target=2.0)
    assert describe_run_outcome("cell", reached, StoppingTargets(metric=0.9)).endswith(
        "after 4 steps, target reached in 2 s"
    )


def test_failed_cell_does_not_stop_others():
    def trouble(main, workers, run):
        if main.strategy.time == 1.0 and workers == 2:
            raise DeadlockError("no rank can continue", rank=1, step=2)

    comparison = run_grid(grid(engine=FakeEngine(trouble), ranks=(2, 4)), RecordingProgress())
    assert [result.error for result in comparison.results] == ["no rank can continue", None, None, None]
    first = comparison.results[0].as_json()
    assert (first["steps"], first["step_time"], first["analytical_step_time"]) == (0, None, 1.0)
    assert len(comparison.failed) == 1 and not comparison.interrupted


def test_nan_loss_keeps_partial_results(tmp_path):
    def trouble(main, workers, run):
        if not main.evaluate:
            return
        error = NonFiniteLossError("the loss of worker 1 became nan in step 2", rank=1, step=2)
        run.logs[1].steps[2:] = []
        error.record = run
        raise error

    result = run_grid(grid(engine=FakeEngine(trouble), out=tmp_path), RecordingProgress()).results[0]
    assert (result.steps, result.mean.step_time, result.error) == (2, 1.0, "the loss of worker 1 became nan in step 2")
    assert json.loads((tmp_path / result.cell.folder_name / "run.json").read_text())["summary"]["error"] == result.error


def test_interrupted_run_is_written_and_ends_the_grid(tmp_path):
    def trouble(main, workers, run):
        if main.strategy.time == 1.0 and main.evaluate:
            run.interrupted = "interrupted from the keyboard"

    comparison = run_grid(grid(engine=FakeEngine(trouble), out=tmp_path), RecordingProgress())
    assert comparison.interrupted and len(comparison.results) == 1 and not comparison.failed
    assert (tmp_path / comparison.results[0].cell.folder_name / "run.json").exists()


def test_interrupted_between_cells_keeps_the_results(tmp_path):
    def trouble(main, workers, run):
        if main.strategy.time == 2.0:
            raise KeyboardInterrupt

    comparison = run_grid(grid(engine=FakeEngine(trouble), out=tmp_path), RecordingProgress())
    assert comparison.interrupted and len(comparison.results) == 1
    assert len(json.loads((tmp_path / "compare.json").read_text())) == 1


def test_every_cell_has_a_folder(tmp_path):
    comparison = run_grid(grid(out=tmp_path / "new"), RecordingProgress())
    names = {"run.json", "steps.jsonl", "trace.json.gz"}
    for result in comparison.results:
        assert set(os.listdir(result.out)) == names
    run = json.loads((tmp_path / "new" / "fake-time-1-nbytes-1000--ethernet-1g--2" / "run.json").read_text())
    assert run["config"]["strategy_fields"] == {"time": 1.0, "comm": 0.25, "nbytes": 1000, "server": False}
    assert run["config"]["cluster"]["topology"]["link"]["bandwidth"] == "1 Gbit/s"
    assert (run["config"]["batch"], run["seed"], run["analytical"]["compute"]) == (64, 0, 1.0)


@pytest.mark.parametrize(
    ("values", "error", "words"),
    [
        ({"batch": 3, "ranks": (2, 4)}, TaskError, "batch of 3 cannot be split among 4 workers"),
        ({"steps": 0}, TaskError, "must be at least 1, got 0"),
        ({"ranks": ()}, ConfigurationError, "nothing to compare"),
        ({"ranks": (2, 2)}, ConfigurationError, "twice"),
        ({"clusters": (TWO_NODES,), "ranks": (4,)}, PlacementError, "4 workers need 4 devices"),
        (
            {"clusters": (TWO_NODES,), "strategies": (FakeTimedStrategy(server=True),)},
            PlacementError,
            "need dedicated nodes",
        ),
    ],
)
def test_invalid_grid_raises_before_running(values, error, words, tmp_path):
    engine = FakeEngine()
    with pytest.raises(error, match=words):
        run_grid(grid(engine=engine, out=tmp_path / "out", **values), RecordingProgress())
    assert engine.calls == [] and not (tmp_path / "out").exists()


def test_unwritable_output_raises_before_running(tmp_path):
    engine = FakeEngine()
    (tmp_path / "file").write_text("")
    with pytest.raises(TaskError, match="cannot write"):
        run_grid(grid(engine=engine, out=tmp_path / "file"), RecordingProgress())
    assert engine.calls == []


def test_services_are_run_but_not_counted_in_means():
    comparison = run_grid(grid(strategies=(FakeTimedStrategy(server=True),)), RecordingProgress())
    assert comparison.results[0].mean.bytes_sent == 1000
    assert comparison.grid.config(comparison.results[0].cell)["services"] == ["server"]


def test_analytical_time_uses_run_compute_without_roofline():
    assert run_grid(grid(), RecordingProgress()).results[0].as_json()["analytical_step_time"] == 1.0
    own = grid(uses_default_compute=lambda cluster: False, strategies=(FakeTimedStrategy(comm=0.25),))
    assert run_grid(own, RecordingProgress()).results[0].as_json()["analytical_step_time"] == 0.75


def test_analytical_model_error_fails_only_its_cell():
    class Opaque(FakeTimedStrategy):
        def cost(self, workload, placement, batch, compute_model=DEFAULT_COMPUTE):
            raise ConfigurationError("no analytical model for this")

    comparison = run_grid(grid(strategies=(Opaque(), FakeTimedStrategy(time=2.0))), RecordingProgress())
    assert [result.error for result in comparison.results] == ["no analytical model for this", None]
