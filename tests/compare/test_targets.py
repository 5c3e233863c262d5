"""A target is met by the model that the user gets, and a learning-rate search does not end at its edge."""

import pytest
import torch
from safetensors.torch import load_file
from torch import nn
from torch.nn import functional as F
from torch.optim.lr_scheduler import CosineAnnealingLR, OneCycleLR
from torch.utils.data import IterableDataset, TensorDataset

import geartrain as gt
from geartrain.common.errors import ConfigurationError
from geartrain.common.metric_names import TRAINING_SET_LOSS
from geartrain.compare import targets
from geartrain.core.task.dry_run import validate_task
from geartrain.reports.loader import read_runs
from geartrain.reports.ranking import rank_runs
from geartrain.strategies import STRATEGY_REGISTRY
from tests.conformance.cases import FAMILY_STRATEGIES, SPECIALIZED_TASKS
from tests.tiers import matrix_case

GENERATOR = torch.Generator().manual_seed(1)
INPUTS = torch.randn(640, 8, generator=GENERATOR)
LABELS = (INPUTS @ torch.randn(8, 3, generator=GENERATOR)).argmax(1)
NUM_HELD_OUT = 128


def build_model():
    return nn.Sequential(nn.Linear(8, 16), nn.Tanh(), nn.Linear(16, 16), nn.Tanh(), nn.Linear(16, 3))


def make_task(lr=0.1, held_out=True, **changes):
    arguments = {"model": build_model, "train_data": TensorDataset(INPUTS[NUM_HELD_OUT:], LABELS[NUM_HELD_OUT:])}
    return gt.Task(
        **(arguments | changes),
        eval_data=TensorDataset(INPUTS[:NUM_HELD_OUT], LABELS[:NUM_HELD_OUT]) if held_out else None,
        loss=lambda model, batch: F.cross_entropy(model(batch[0]), batch[1]),
        optimizer=lambda model: torch.optim.SGD(model.parameters(), lr=lr, momentum=0.5),
    )


def compare(strategies, task=None, **options):
    options = {"cluster": "ethernet-1g", "workers": 2, "batch": 32, "jobs": 1, "one_worker_budget": 0, **options}
    return gt.compare(task=task or make_task(), strategies=strategies, **options)


def held_out_loss(model):
    return F.cross_entropy(model(INPUTS[:NUM_HELD_OUT]), LABELS[:NUM_HELD_OUT]).item()


def load_model(result):
    model = build_model()
    model.load_state_dict(load_file(result.model_folder / "model.safetensors"))
    return model


IN_CI = (*FAMILY_STRATEGIES, "gear")
"""One strategy for each place where the model lives."""


@pytest.mark.extended
@pytest.mark.parametrize(
    "strategy", [matrix_case(name, in_ci=name in IN_CI) for name in STRATEGY_REGISTRY if name not in SPECIALIZED_TASKS]
)
def test_model_that_reached_the_target_meets_it_in_plain_pytorch(strategy, tmp_path):
    workers = 1 if strategy == "single" else 2
    (result,) = compare(strategy, workers=workers, steps=100, target_loss=0.7, keep_models=True, out=tmp_path).results
    assert result.timing.time_to_target is not None, result.error
    loss = held_out_loss(load_model(result))
    assert loss <= 0.7
    assert loss == pytest.approx(result.quality.evaluation_loss, rel=1e-4)


@pytest.mark.extended
# CI takes one model that is replicated, and one that is split between the workers.
@pytest.mark.parametrize(
    "strategy", [matrix_case(name, in_ci=name in ("distgnn", "hybridsgd")) for name in SPECIALIZED_TASKS]
)
def test_specialized_model_that_reached_the_target_meets_it(strategy, tmp_path):
    task = SPECIALIZED_TASKS[strategy]()
    model = task.build_model(0).eval()
    with torch.no_grad():
        target = 0.95 * task.evaluate(model)["loss"]
    (result,) = compare(strategy, task, batch=8, steps=100, target_loss=target, keep_models=True, out=tmp_path).results
    assert result.timing.time_to_target is not None, result.error
    model.load_state_dict(load_file(result.model_folder / "model.safetensors"))
    with torch.no_grad():
        assert task.evaluate(model)["loss"] <= target


@pytest.mark.extended
def test_model_at_the_target_is_the_one_that_training_for_those_steps_returns(tmp_path):
    (result,) = compare("diloco:period=7", target_loss=0.3, keep_models=True, out=tmp_path).results
    steps = max(result.quality.evaluations)
    trained = gt.train(
        task=make_task(), strategy="diloco:period=7", workers=2, batch=32, steps=steps, engine="simulated"
    )
    assert held_out_loss(load_model(result)) == pytest.approx(held_out_loss(trained.model))
    assert steps - 14 < result.quality.steps_to_target <= steps


def test_final_model_can_meet_the_target(tmp_path):
    (result,) = compare("local_sgd:period=50", steps=30, target_loss=0.8, keep_models=True, out=tmp_path).results
    assert result.timing.time_to_target > result.timing.training_time  # the last average is timed
    assert held_out_loss(load_model(result)) == pytest.approx(result.quality.evaluation_loss)


@pytest.mark.parametrize("strategy", ["ddp", "fsdp"])
def test_task_without_evaluation_data_is_judged_on_training_samples(strategy):
    comparison = compare(strategy, make_task(held_out=False), target_loss=0.7)
    (result,) = comparison.results
    assert list(result.quality.metrics) == [TRAINING_SET_LOSS] and result.quality.evaluation_loss <= 0.7
    assert len(comparison.verdicts[0].warnings) == 1


def test_first_samples_of_sorted_data_do_not_meet_the_target():
    labels = torch.arange(2).repeat_interleave(320)  # independent of the inputs, so no model gets far below log 2
    task = make_task(held_out=False, train_data=TensorDataset(INPUTS, labels), shuffle=False)
    (result,) = compare("ddp", task, steps=10, target_loss=0.3).results
    assert result.error is None and result.timing.time_to_target is None


def test_stream_needs_evaluation_data_for_a_target_loss():
    class Stream(IterableDataset):
        def __iter__(self):
            return zip(INPUTS, LABELS, strict=True)

    with pytest.raises(ConfigurationError, match="eval_data"):
        compare("ddp", make_task(held_out=False, train_data=Stream()), target_loss=0.3)


@pytest.mark.parametrize(
    ("scheduler", "steps"),
    [
        (lambda optimizer: CosineAnnealingLR(optimizer, 2000), 2000),
        (lambda optimizer: OneCycleLR(optimizer, 0.3, total_steps=30), 30),
        (None, 500),
    ],
)
def test_default_steps_with_a_target_are_those_of_the_schedule(scheduler, steps):
    (result,) = compare("ddp", make_task(lr_scheduler=scheduler), target_loss=0.9).results
    assert result.setup.max_steps == steps and result.timing.time_to_target is not None


def test_options_do_not_make_a_strategy_exact_with_batch_norm():
    task = make_task(model=lambda: nn.Sequential(nn.Linear(8, 16), nn.BatchNorm1d(16), nn.Tanh(), nn.Linear(16, 3)))
    ddp, gear = compare(["ddp", "gear:speeds=1-1"], task, steps=4).results
    assert gear.quality.evaluation_loss != pytest.approx(ddp.quality.evaluation_loss, rel=1e-5)
    assert not gear.is_exact


@pytest.mark.filterwarnings("error")
def test_missing_compute_rate_is_a_note_of_the_run():
    (result,) = compare("muloco:period=2", steps=3).results  # Muon computes in bf16, which these V100s lack
    assert result.error is None and any("bf16" in note for note in result.notes)


def test_target_that_the_untrained_model_meets_is_rejected():
    with pytest.raises(ConfigurationError, match="target_loss"):
        compare("ddp", target_loss=5)


def test_options_that_make_a_strategy_exact_are_reported():
    strategies = ["ddp", "gear:speeds=1-1", "gear:speeds=1-2", "local_sgd:period=1", "top_k:density=1", "top_k"]
    results = compare(strategies, steps=4).results
    assert [result.is_exact for result in results] == [True, True, False, True, True, False]
    for result in results:
        assert (
            result.quality.evaluation_loss == pytest.approx(results[0].quality.evaluation_loss, rel=1e-5)
        ) == result.is_exact


def test_search_grows_until_its_best_scale_is_inside_and_resumes(tmp_path):
    options = {"task": make_task(lr=0.2), "steps": 10, "lr_scales": [0.25, 1], "out": tmp_path}
    comparison = compare("ddp", **options)
    scales = [result.setup.lr_scale for result in comparison.results]
    (best,) = comparison.best_entries
    assert scales[:4] == [0.25, 1, 2, 4] and 0.25 < best.lr_scale < max(scales)
    assert comparison.verdicts[0].warnings == ()
    assert rank_runs(read_runs([tmp_path])) == comparison.verdicts

    resumed = compare("ddp", resume=True, **options)
    assert [(result.setup.lr_scale, result.from_cache) for result in resumed.results] == [
        (scale, True) for scale in scales
    ]


def test_search_in_which_every_run_diverges_continues_downwards():
    task = gt.Task(
        model=lambda: nn.Linear(8, 1),
        train_data=TensorDataset(INPUTS),
        loss=lambda model, batch: model(batch[0]).square().mean(),
        optimizer=lambda model: torch.optim.SGD(model.parameters(), lr=10),
    )
    comparison = compare("ddp", task, steps=30, lr_scales=[1, 100])
    lowest = min(result.setup.lr_scale for result in comparison.results)
    assert lowest < comparison.best_entries[0].lr_scale < 0.1  # steps above 1 are unstable on inputs of variance 1
    assert not comparison.failed


def squared_error(model, batch):
    return (model(batch[0])[:, 0] - batch[1]).square().mean()


@pytest.mark.parametrize(
    ("metric", "eval_batch_size", "num_warnings"),
    [
        (squared_error, 32, 0),
        (lambda model, batch: squared_error(model, batch) + torch.rand(()), 32, 1),  # not checked
        (lambda model, batch: squared_error(model, batch).sqrt(), 32, 1),
        (lambda model, batch: squared_error(model, batch).sqrt(), 1, 1),
        (lambda model, batch: squared_error(model, batch).sqrt(), NUM_HELD_OUT, 0),
    ],
)
def test_verdict_says_if_the_target_depends_on_the_evaluation_batches(
    metric, eval_batch_size, num_warnings, tmp_path, monkeypatch
):
    monkeypatch.setattr(targets, "MAX_TENSOR_BYTES", 4096)  # too little for one batch of all the data
    task = make_task(metrics=lambda model, batch: {"error": metric(model, batch)}, eval_batch_size=eval_batch_size)
    comparison = compare("ddp", task, steps=2, target_metric=0.01, out=tmp_path)
    assert len(comparison.verdicts[0].warnings) == num_warnings
    assert rank_runs(read_runs([tmp_path])) == comparison.verdicts


@pytest.mark.extended
@pytest.mark.parametrize(("workers", "outcome"), [(2, "winner"), (3, "not checked")])
def test_time_to_target_with_changing_workers_makes_no_winner(workers, outcome, tmp_path):
    options = {"cluster": "ethernet-10m", "target_loss": 0.7, "checkpoint_every": 4, "out": tmp_path}
    compare(["ddp", "parameter_server"], steps=4, **options)
    (verdict,) = compare(["ddp", "parameter_server"], steps=40, workers=workers, resume=True, **options).verdicts
    assert (verdict.scope.basis, verdict.outcome) == ("time to target", outcome)


def build_model_that_ignores_class_0():
    model = build_model()
    model[-1].bias.data[0] = -1
    return model


def f1_of_class_0(model, batch):
    predicted = model(batch[0]).argmax(1) == 0
    actual = batch[1] == 0
    return 2 * (predicted & actual).sum() / (predicted.sum() + actual.sum()).clamp(min=1)


def error_that_needs_a_rare_sample(model, batch):
    if not (batch[0] == INPUTS[1]).any():
        raise ValueError("only one class")
    return squared_error(model, batch)


@pytest.mark.parametrize(
    ("name", "metric", "target"),
    [
        ("rmse", lambda model, batch: squared_error(model, batch).sqrt(), 0.01),
        ("f1", f1_of_class_0, 1.0),
        ("error", lambda model, batch: 1 - f1_of_class_0(model, batch), 0.0),
        ("perplexity", lambda model, batch: F.cross_entropy(model(batch[0]) / 10, batch[1]).exp(), 1.0),
        ("error", error_that_needs_a_rare_sample, 0.0),
    ],
)
def test_target_metric_is_that_of_all_the_data(name, metric, target, tmp_path):
    task = make_task(
        lr=0.5, model=build_model_that_ignores_class_0, metrics=lambda model, batch: {name: metric(model, batch)}
    )
    (result,) = compare("ddp", task, steps=6, target_metric=target, keep_models=True, out=tmp_path).results
    expected = metric(load_model(result), (INPUTS[:NUM_HELD_OUT], LABELS[:NUM_HELD_OUT])).item()
    assert result.quality.metric == pytest.approx(expected) and expected > 0
    assert result.warnings == ()


def test_single_trains_the_same_batch_on_one_worker_and_resumes(tmp_path):
    options = {"cluster": "ethernet-10m", "checkpoint_every": 2, "out": tmp_path}
    comparison = compare("single,ddp", workers=[2, 3], batch=None, steps=2, **options)
    assert [(run.setup.workers, run.setup.batch) for run in comparison.results] == [(2, 64), (1, 96), (3, 96)]
    assert comparison.verdicts[0].winner == "single"
    resumed = compare("single,ddp", workers=4, batch=96, steps=4, resume=True, **options)
    assert [(run.setup.workers, run.steps, run.resumed_from) for run in resumed.results] == [(1, 4, 2), (4, 4, 2)]


@pytest.mark.parametrize("name", ["local_sgd", "diloco", "daso"])
def test_step_time_leaves_out_a_synchronous_start(name):
    plain, warmed_up = compare([f"{name}:period=2", f"{name}:period=2,warmup=4"], steps=9).results
    assert warmed_up.traffic.bytes_sent_per_rank == pytest.approx(plain.traffic.bytes_sent_per_rank, rel=0.01)


def test_a_metric_that_starts_at_zero_gets_a_warning_if_one_batch_is_refused():
    def metrics(model, batch):
        assert len(batch[0]) <= 128
        return {"f1": 0.0}

    data = torch.utils.data.TensorDataset(torch.ones(512, 4))
    task = gt.Task(
        model=lambda: torch.nn.Linear(4, 1),
        train_data=data,
        eval_data=data,
        eval_batch_size=64,
        loss=lambda model, batch: model(batch[0]).square().mean(),
        metrics=metrics,
        optimizer=lambda model: torch.optim.SGD(model.parameters(), lr=0.01),
    )
    comparison = compare("ddp", task, batch=None, steps=2, target_metric=0.9)
    assert len(comparison.results[0].warnings) == 1


@pytest.mark.parametrize(
    "options",
    [{"evaluate_every": 1}, {"evaluate_every": 2}, {"evaluate_every": 5}, {"evaluate_every": 2, "target_loss": 1.0}],
)
def test_evaluation_does_not_hide_deferred_communication(options):
    comparison = compare("ddp,dear,bytescheduler", cluster="ethernet-10m", steps=5, **options)
    baseline, *deferred = comparison.results
    for result in deferred:
        if "target_loss" in options:
            assert result.timing.time_to_target / baseline.timing.time_to_target == pytest.approx(1, abs=0.05)
        else:
            assert result.traffic.bytes_sent_per_rank == pytest.approx(baseline.traffic.bytes_sent_per_rank, rel=0.01)
    assert comparison.verdicts[0].winner is None


@pytest.mark.parametrize("strategy", ["bytescheduler", "pipe_sgd", "cocod_sgd:period=2", "daso", "pc_asgd:delay=1"])
def test_checkpoints_do_not_hide_transfers(strategy, tmp_path):
    (result,) = compare(strategy, cluster="ethernet-10m", steps=5, checkpoint_every=1, out=tmp_path).results
    assert 0 < result.traffic.bytes_sent_per_rank / result.timing.step_time <= 10e6 / 8


def test_first_deferred_update_is_part_of_the_warm_up():
    assert compare("ddp,dear", steps=2).verdicts[0].scope.unranked == ("dear",)


@pytest.mark.parametrize("strategy", ["cocod_sgd", "pc_asgd", "pc_asgd:delay=4"])
def test_default_steps_time_background_transfers_in_their_steady_state(strategy):
    (result,) = gt.compare(workload="alexnet", strategies=strategy, cluster="ethernet-1g", workers=2, jobs=1).results
    assert result.traffic.bytes_sent_per_rank / result.timing.step_time == pytest.approx(1e9 / 8, rel=0.05)


@pytest.mark.parametrize("size", [1, 2])
def test_dataset_that_is_smaller_than_a_traced_batch(size):
    task = make_task(train_data=list(zip(INPUTS[:size], LABELS[:size], strict=True)))
    assert task.example_batch(3).data[0].shape == (3, 8)
    assert validate_task(task, size, splits_batch=True) == ()
    assert not compare("ddp,fsdp", task, workers=size, batch=size, steps=2).failed


@pytest.mark.parametrize(("weight", "num_warnings"), [(1.0, 0), (10.0, 1)])
def test_class_weights_are_noticed_if_the_model_starts_at_zero(weight, num_warnings):
    def zero_model():
        model = nn.Linear(8, 3, bias=False)
        nn.init.zeros_(model.weight)
        return model

    def loss(model, batch):
        return F.cross_entropy(model(batch[0]), batch[1], weight=torch.tensor([1, 1, weight]))

    data = TensorDataset(INPUTS, LABELS)
    optimizer = make_task().build_optimizer
    task = gt.Task(model=zero_model, loss=loss, train_data=data, eval_data=data, optimizer=optimizer)
    (result,) = compare("ddp", task, steps=2, target_loss=0.5).results
    assert len(result.warnings) == num_warnings
