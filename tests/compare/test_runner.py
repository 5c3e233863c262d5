import json
import os
from dataclasses import replace

import pytest

from geartrain.common.errors import ConfigurationError, DeadlockError, NonFiniteLossError, PlacementError, TaskError
from geartrain.compare.runner import describe_outcome, run_grid
from geartrain.reports.loader import read_run
from geartrain.simulator.cluster import load_cluster
from geartrain.simulator.compute.models import DEFAULT_COMPUTE
from geartrain.simulator.costs.model import CostModel
from geartrain.simulator.descriptions import describes
from tests.compare.fakes import FakeEngine, FakeTimedStrategy, RecordingProgress, grid
from tests.run_results import with_fields

_ETHERNET = load_cluster("ethernet-1g")
TWO_NODES = _ETHERNET.model_copy(update={"nodes": (_ETHERNET.nodes[0].model_copy(update={"count": 2}),)})


def test_results_keep_the_order_of_the_runs():
    engine = FakeEngine()
    progress = RecordingProgress()
    one = grid(engine=engine, clusters=("ethernet-1g", "ethernet-10g"), workers=(2, 4))
    comparison = run_grid(one, progress)
    order = [(r.setup.cluster, r.setup.workers, r.timing.step_time) for r in comparison.results]
    cells = [(2, 1.0), (2, 2.0), (4, 1.0), (4, 2.0)]
    assert order == [(cluster, *cell) for cluster in ("ethernet-1g", "ethernet-10g") for cell in cells]
    assert len(engine.calls) == len(one.jobs) == progress.messages.count("done") == 10


def test_cell_json_has_expected_values():
    result = run_grid(grid(), RecordingProgress()).results[0]
    assert result.record() == {
        "strategy": "fake:time=1,nbytes=1000",
        "engine": "simulated",
        "cluster": "ethernet-1g",
        "workers": 2,
        "steps": 4,
        "batch": 64,
        "seed": 0,
        "lr_scale": None,
        "lost": 0,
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
        "steps_to_target": None,
        "analytical_step_time": 1.0,
        "out": None,
        "efficiency": 0.5,
        "error": None,
        **dict.fromkeys(("training_time", "training_time_without_events", "time_to_target_without_events")),
    }


def test_efficiency_is_relative_to_single_worker_compute():
    comparison = run_grid(grid(workers=(4,)), RecordingProgress())
    assert [result.efficiency for result in comparison.results] == [0.25, 0.125]
    without = run_grid(grid(baseline=None), RecordingProgress())
    assert without.results[0].efficiency is None


def test_progress_says_whether_the_target_was_reached():
    comparison = run_grid(grid(evaluate_every=2), RecordingProgress())
    job = comparison.grid.jobs[1]
    result = comparison.results[0]
    assert "target" not in describe_outcome(job, result)
    assert describe_outcome(job, result.with_setup(target_metric=0.9)).endswith("not reached")
    assert describe_outcome(job, with_fields(result, target_metric=0.9, time_to_target=2.0)).endswith("reached in 2 s")


def test_weights_that_became_nan_fail_the_run():
    def trouble(main, workers, run):
        if main.strategy.time == 2.0:
            run.results[0] = replace(run.results[0], nonfinite_step=3)

    comparison = run_grid(grid(engine=FakeEngine(trouble)), RecordingProgress())
    assert comparison.failed == comparison.results[1:] and comparison.verdicts[0].winner is None


def test_failed_cell_does_not_stop_others():
    def trouble(main, workers, run):
        if main.strategy.time == 1.0 and workers == 2:
            raise DeadlockError("no rank can continue", rank=1, step=2)

    comparison = run_grid(grid(engine=FakeEngine(trouble), workers=(2, 4)), RecordingProgress())
    assert [result.error for result in comparison.results] == ["no rank can continue", None, None, None]
    first = comparison.results[0].record()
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
    assert (result.steps, result.timing.step_time, result.error) == (
        2,
        1.0,
        "the loss of worker 1 became nan in step 2",
    )
    assert read_run(result.out).error == result.error


def test_interrupted_run_is_written_and_ends_the_grid(tmp_path):
    def trouble(main, workers, run):
        if main.strategy.time == 1.0 and main.evaluate:
            run.interrupted = "interrupted from the keyboard"

    comparison = run_grid(grid(engine=FakeEngine(trouble), out=tmp_path), RecordingProgress())
    assert comparison.interrupted and len(comparison.results) == 1 and not comparison.failed
    assert read_run(comparison.results[0].out).interrupted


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
    assert run["setup"]["config"]["strategy_fields"] == {"time": 1.0, "comm": 0.25, "nbytes": 1000, "server": False}
    assert run["setup"]["config"]["cluster"]["topology"]["link"]["bandwidth"] == "1 Gbit/s"
    assert (run["setup"]["batch"], run["setup"]["seed"], run["timing"]["analytical"]["compute"]) == (64, 0, 1.0)


@pytest.mark.parametrize(
    ("values", "error", "words"),
    [
        ({"batch": 3, "workers": (2, 4)}, TaskError, "batch of 3 cannot be split among 4 workers"),
        ({"clusters": (_ETHERNET, _ETHERNET)}, ConfigurationError, "twice"),
        ({"clusters": (TWO_NODES,), "workers": (4,)}, PlacementError, "4 workers need 4 devices"),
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
    assert comparison.results[0].traffic.bytes_sent_per_rank == 1000
    assert comparison.results[0].setup.config["services"] == ["server"]


def test_analytical_time_uses_run_compute_without_roofline():
    assert run_grid(grid(), RecordingProgress()).results[0].record()["analytical_step_time"] == 1.0
    own = grid(default_compute=False, strategies=(FakeTimedStrategy(comm=0.25),))
    assert run_grid(own, RecordingProgress()).results[0].record()["analytical_step_time"] == 0.75


def test_analytical_model_error_fails_only_its_cell():
    class Opaque(FakeTimedStrategy):
        pass

    @describes(Opaque)
    class OpaqueCostModel(CostModel):
        def step_cost(self, workload, placement, batch, compute_model=DEFAULT_COMPUTE):
            raise ConfigurationError("no analytical model for this")

    comparison = run_grid(grid(strategies=(Opaque(), FakeTimedStrategy(time=2.0))), RecordingProgress())
    assert [result.error for result in comparison.results] == ["no analytical model for this", None]
