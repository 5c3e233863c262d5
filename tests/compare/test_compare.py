"""Tests of `geartrain.compare`, including its agreement with `predict`."""

import json

import pytest

import geartrain as gt
from geartrain.common.errors import ConfigurationError
from geartrain.reports.verdict_text import render_verdict
from tests.graphs import tiny_graph_task
from tests.sparse_tasks import tiny_linear_task
from tests.tiers import matrix_case

WORKLOAD_CASES = [
    {"workload": "resnet50", "cluster": "ethernet-10g", "strategies": "ddp", "workers": 2},
    {"workload": "alexnet", "cluster": "ethernet-10g", "strategies": "dear", "workers": 3},
    {"workload": "alexnet", "cluster": "ethernet-25g", "strategies": "parameter_server:servers=2", "workers": 4},
    {"workload": "alexnet", "cluster": "ethernet-10g", "strategies": "peer_to_peer", "workers": 4, "batch": 64},
    {"workload": "alexnet", "cluster": "dgx-a100", "strategies": "ddp", "workers": 8},
    {"workload": "alexnet", "cluster": "ethernet-1g", "strategies": gt.DaSGD(period=4, delay=0), "workers": 2},
    {
        "workload": "alexnet",
        "cluster": "ethernet-1g",
        "strategies": "ddp",
        "workers": 2,
        "compute": "roofline:efficiency=0.5",
    },
    {"workload": "alexnet", "cluster": "ethernet-1g", "strategies": "single", "workers": 1},
]
TASK_CASES = [
    {"task": "digits", "cluster": "ethernet-1g", "strategies": "ddp", "workers": 2},
    {"task": "digits", "cluster": "ethernet-10g", "strategies": "ddp:exchange=ring", "workers": 3, "batch": 50},
]


@pytest.mark.extended
# CI asks every question with the default compute model, and one about a workload and a task with the roofline.
@pytest.mark.parametrize(
    ("compute", "question", "close"),
    [
        matrix_case(
            compute, question, close, in_ci=compute is None or question["strategies"] in ("dear", "ddp:exchange=ring")
        )
        for compute in (None, "roofline")
        for questions, close in [(WORKLOAD_CASES, 1e-8), (TASK_CASES, 1e-3)]
        for question in questions
    ],
)
def test_predict_and_compare_give_the_same_step_time(question, close, compute):
    """For a task, `compare` runs every op, while `predict` knows only those of the traced step."""
    question = {"compute": compute, **question}
    close = close if compute else max(close, 1e-4)  # a formula may misplace the launch of one kernel
    predicted = gt.predict(**question)[0]
    compared = gt.compare(**question, steps=5 if "task" in question else None)
    (result,) = compared.results
    assert result.timing.step_time == pytest.approx(predicted.step_time, rel=close)
    assert compared.records()[0]["batch"] == predicted.spec.batch
    assert result.traffic.bytes_sent_per_rank == predicted.bytes_per_rank


@pytest.mark.extended
# CI runs every strategy with small steps, in which the cost of launching kernels weighs most.
@pytest.mark.parametrize(
    ("strategy", "batch"),
    [
        matrix_case(strategy, batch, in_ci=batch == 8 or strategy == "ddp")
        for strategy in ("ddp", "fsdp", "dear", "powersgd:offload_state=false", "spp", "parallel:framework=nanotron")
        for batch in (8, 128)
    ],
)
def test_predict_simulate_and_compare_share_their_default_costs(strategy, batch):
    question = {
        "workload": "resnet18",
        "cluster": "ethernet-100g",
        "strategies": strategy,
        "workers": 2,
        "batch": batch,
    }
    (compared,) = gt.compare(**question).results
    predicted, simulated = (gt.predict(**question, simulate=simulate)[0] for simulate in (False, True))
    assert compared.timing.analytical_step_time == pytest.approx(predicted.step_time)
    assert compared.traffic.bytes_sent_per_rank == simulated.bytes_per_rank
    assert compared.timing.step_time == pytest.approx(simulated.step_time, rel=0.01)
    assert simulated.step_time == pytest.approx(predicted.step_time, rel=0.02)


@pytest.mark.extended
def test_learning_curve_excludes_gathering_weights_for_evaluation():
    question = {"task": "digits", "cluster": "ethernet-1g", "strategies": "fsdp", "workers": 2, "steps": 4}
    (plain,), (evaluated,) = gt.compare(**question).results, gt.compare(**question, evaluate_every=1).results
    assert evaluated.timing.loss_times[evaluated.steps] == pytest.approx(plain.timing.loss_times[plain.steps], rel=1e-3)


@pytest.fixture(scope="module")
def found():
    return gt.compare(
        workload="alexnet", cluster="ethernet-10g", strategies=["ddp", gt.DeAR()], workers=[2, 4], steps=3
    )


def test_default_batch_scales_with_workers(found):
    assert [(one["strategy"], one["workers"], one["batch"]) for one in found.records()] == [
        ("ddp", 2, 64),
        ("dear", 2, 64),
        ("ddp", 4, 128),
        ("dear", 4, 128),
    ]
    assert "3 steps of 64 or 128 samples" in repr(found)


def test_repr_includes_verdict(found):
    assert repr(found).startswith(render_verdict(found.verdicts[0]).headline) and found.verdicts[0].scope.workers == 4
    assert found._repr_html_().count("<tr>") == 1 + 5


def test_save_and_report_work_without_output_folder(found, tmp_path):
    records = json.loads((found.save(tmp_path) / "comparison.json").read_text())
    assert [one["step_time"] for one in records] == [one["step_time"] for one in found.records()]
    assert "Comparison: alexnet" in found.report(tmp_path / "page.html").read_text()


@pytest.mark.extended
def test_resume_reuses_finished_runs(tmp_path):
    setup = {"task": "digits", "cluster": "ethernet-1g", "strategies": "ddp", "workers": 2, "steps": 3}
    first = gt.compare(**setup, out=tmp_path)
    second = gt.compare(**setup, out=tmp_path, resume=True)
    assert second.results[0].from_cache and second.results[0].replace(from_cache=False) == first.results[0]
    assert "<h2>Run details</h2>" in second.report(tmp_path / "page.html", overwrite=True).read_text()
    with pytest.raises(ConfigurationError, match="has different options"):
        gt.compare(**{**setup, "workers": 3}, out=tmp_path, resume=True)


@pytest.mark.parametrize(
    ("given", "options"),
    [
        ({"workers": [2, 0]}, ["workers"]),
        ({"steps": 0}, ["steps"]),
        ({"checkpoint_every": 5}, ["checkpoint_every", "out"]),
        ({"checkpoint_every": -1}, ["checkpoint_every"]),
        ({"keep_models": True}, ["keep_models", "out"]),
        ({"resume": True}, ["resume", "out"]),
        ({"target_loss": float("nan")}, ["target_loss"]),
        ({"jobs": 0}, ["jobs"]),
        ({"jobs": 2, "engine": "real", "cluster": "local"}, ["jobs"]),
        (
            {"task": None, "workload": "alexnet", "checkpoint_every": 5},
            ["checkpoint_every", "target_loss", "target_metric", "evaluate_every"],
        ),
    ],
)
def test_invalid_options_are_named(given, options):
    with pytest.raises(ConfigurationError) as caught:
        gt.compare(**{"task": "digits", "cluster": "ethernet-1g", "strategies": "ddp", **given})
    assert [option.name for option in caught.value.options] == options


@pytest.mark.parametrize(
    ("given", "word"),
    [({"workers": []}, "empty"), ({"strategies": ["dear", gt.DeAR()]}, "twice"), ({"batch": 3, "workers": 4}, "of 3")],
)
def test_invalid_grids_raise(given, word):
    with pytest.raises(ConfigurationError, match=word):
        gt.compare(**{"task": "digits", "cluster": "ethernet-1g", "strategies": "ddp", **given})


def test_train_and_compare_give_the_same_result():
    setup = {"task": "digits", "cluster": "ethernet-1g", "workers": 2, "steps": 7, "evaluate_every": 3}
    trained = gt.train(**setup, strategy="diloco:period=4", engine="simulated")
    (compared,) = gt.compare(**setup, strategies="diloco:period=4", jobs=1).results
    assert trained.quality.losses == compared.quality.losses
    assert trained.timing.loss_times == compared.timing.loss_times
    assert trained.quality.evaluations == compared.quality.evaluations
    assert trained.quality.metrics == compared.quality.metrics
    assert trained.timing.step_time == compared.timing.step_time
    assert trained.traffic.bytes_sent_per_rank == compared.traffic.bytes_sent_per_rank
    assert trained.nodes.ranks == compared.nodes.ranks


def test_progress_callback_receives_updates():
    updates = []
    question = {"workload": "alexnet", "cluster": "ethernet-10g", "workers": 2}
    gt.compare(**question, strategies=["ddp", "dear"], steps=2, jobs=1, progress=updates.append)
    assert [(update.done, update.total) for update in updates] == [(0, 3), (1, 3), (1, 3), (2, 3), (2, 3), (3, 3)]
    assert updates[-1].text.startswith("dear on ethernet-10g with 2 worker(s)")
    updates.clear()
    gt.predict(workload="alexnet", strategies="ddp", workers=[2, 4], progress=updates.append)
    assert updates[-1].done == updates[-1].total == 2


@pytest.mark.extended
def test_one_worker_takes_a_batch_that_does_not_fit_in_shares():
    found = gt.compare(workload="alexnet", strategies="ddp", cluster="ethernet-100g", workers=4, batch=8192, jobs=1)
    assert found.results[0].baseline.fits and 3.5 < found.verdicts[0].speedup < 4.1


@pytest.mark.extended
@pytest.mark.parametrize(
    ("make_task", "strategy"),
    [(tiny_graph_task, "distgnn"), (tiny_graph_task, "neighbor_sampling"), (tiny_linear_task, "hybridsgd:replicas=2")],
)
def test_specialized_strategy_is_compared_with_itself_on_one_worker(make_task, strategy):
    options = {"task": make_task(), "cluster": "ethernet-1g", "batch": 8, "steps": 4, "jobs": 1}
    together = gt.compare(strategies=strategy, workers=2, **options)
    alone = gt.compare(strategies=strategy.partition(":")[0], workers=1, **options)
    speedup = together.results[0].throughput / alone.results[0].throughput
    assert together.verdicts[0].speedup == pytest.approx(speedup)
