"""Tests of `geartrain.train` and `geartrain train` against a plain PyTorch loop."""

import csv
import shutil
from pathlib import Path

import pytest
import torch
import torch.nn.functional as F
from safetensors.torch import load_file
from torch import nn
from torch.utils.data import TensorDataset

import geartrain as gt
from geartrain.common.errors import ConfigurationError, OutputError, RunError
from geartrain.core.task.evaluation import evaluate_metrics
from geartrain.reports.loader import read_run
from geartrain.strategies import general_strategies
from tests.conformance.cases import FAMILY_STRATEGIES, variants_for_check
from tests.tiers import matrix_case

INPUTS = torch.randn(48, 4, generator=torch.Generator().manual_seed(0))
TARGETS = INPUTS.sin()


def make_model():
    model = nn.Sequential(nn.Linear(4, 4), nn.Tanh(), nn.Linear(4, 4))
    model[2].weight = model[0].weight
    return model


def make_task(**parts):
    defaults = {
        "model": make_model,
        "loss": lambda model, batch: F.mse_loss(model(batch[0]), batch[1]),
        "optimizer": lambda model: torch.optim.Adam(model.parameters(), lr=0.05),
    }
    data = TensorDataset(INPUTS, TARGETS)
    return gt.Task(train_data=data, eval_data=data, shuffle=False, **defaults | parts)


def train(task=None, **options):
    defaults = {"steps": 4, "workers": 2, "batch": 8, "engine": "simulated", "cluster": "ethernet-10g"}
    return gt.train(task or make_task(), **defaults | options)


def train_plain(steps):
    torch.manual_seed(0)
    model, losses = make_model(), {}
    optimizer = torch.optim.Adam(model.parameters(), lr=0.05)
    for step in range(steps):
        loss = F.mse_loss(model(INPUTS.split(8)[step]), TARGETS.split(8)[step])
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        losses[step + 1] = loss.item()
    return model, losses


@pytest.mark.parametrize("strategy", ["ddp", "fsdp", "parameter_server"])
def test_result_matches_plain_loop(strategy, tmp_path):
    updates = []
    result = train(strategy=strategy, workers=3, evaluate_every=2, callbacks=updates.append, log_every=1)
    model, losses = train_plain(4)
    torch.testing.assert_close(result.model.state_dict(), model.state_dict())
    torch.testing.assert_close(load_file(result.save_model(tmp_path) / "model.safetensors"), model.state_dict())
    assert result.quality.losses == pytest.approx(losses, rel=1e-5)
    assert result.quality.metrics["loss"] == pytest.approx(F.mse_loss(model(INPUTS), TARGETS).item(), rel=1e-5)
    assert list(result.quality.evaluations) == [2, 4]
    assert {update.step: update.loss for update in updates} == pytest.approx(losses, rel=1e-5)
    assert {update.step: update.evaluation for update in updates if update.evaluation} == result.quality.evaluations


RESUMED_ELSEWHERE = {text.partition(":")[0] for text in variants_for_check("resume")}


@pytest.mark.extended
# CI runs one strategy per family, and those that the conformance suite does not resume.
@pytest.mark.parametrize(
    "name",
    [
        matrix_case(name, in_ci=name in FAMILY_STRATEGIES or name not in RESUMED_ELSEWHERE)
        for name in general_strategies()
    ],
)
def test_returned_model_is_the_evaluated_one(name, tmp_path):
    """The second call resumes after the last step, as after a crash during the final evaluation."""
    options = {"strategy": name, "workers": 1 if name == "single" else 2, "batch": 32, "steps": 3, "out": tmp_path}
    task = make_task(
        model=lambda: nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 4)), split_points=["0", "1", "2"]
    )
    result = train(task, **options)
    assert evaluate_metrics(task, result.model) == pytest.approx(result.quality.metrics)
    assert train(task, **options, resume=True).quality.metrics == pytest.approx(result.quality.metrics)


@pytest.mark.extended
def test_resume_with_more_steps_and_another_layout(tmp_path):
    first = train(strategy="fsdp", steps=3, out=tmp_path, resume=True)
    result = train(strategy="ddp", workers=3, batch=None, steps=5, out=tmp_path, resume=True)
    assert (result.resumed_from, result.setup.batch) == (3, 8)
    assert result.quality.losses == pytest.approx(train_plain(5)[1], rel=1e-5)
    torch.testing.assert_close(load_file(tmp_path / "model" / "model.safetensors"), train_plain(5)[0].state_dict())
    with pytest.raises(OutputError, match="deleted or replaced"):
        first.save_model(tmp_path / "first")


@pytest.mark.extended
def test_losses_survive_interruptions_and_changes_of_layout(tmp_path):
    for steps, (strategy, workers) in enumerate([("fsdp", 2), ("ddp", 3), ("ddp", 2)], start=2):
        result = train(strategy=strategy, workers=workers, steps=steps, out=tmp_path, resume=True)
        (tmp_path / "run.json").unlink()  # an interrupted run has none
    assert result.quality.losses == pytest.approx(train_plain(4)[1], rel=1e-5)


@pytest.mark.extended
def test_step_time_excludes_steps_before_a_resume(tmp_path):
    slow = train(steps=3, cluster="sites-14", out=tmp_path).timing.step_time
    assert train(steps=6, out=tmp_path, resume=True).timing.step_time == pytest.approx(train().timing.step_time) != slow


@pytest.mark.extended
def test_diverged_sharded_replicas_resume_exactly(tmp_path):
    options = {"strategy": gt.Parallel(dp_shard=2, replicate=gt.DiLoCo(period=3)), "workers": 4}
    train(steps=2, out=tmp_path, **options)
    resumed = train(out=tmp_path, resume=True, **options)
    torch.testing.assert_close(resumed.model.state_dict(), train(**options).model.state_dict(), rtol=0, atol=0)


@pytest.mark.extended
def test_earlier_run_is_only_replaced_on_request(tmp_path):
    train("digits", out=tmp_path)
    before = sorted(tmp_path.rglob("*"))
    rejected = {
        "already contains results": {},
        "before the last checkpoint": {"resume": True, "steps": 2},
        "here 'digits:hidden_size=8'": {"resume": True, "task": "digits:hidden_size=8"},
        "here 'diloco'": {"resume": True, "strategy": "diloco"},
        "cannot be split": {"overwrite": True, "batch": 1},
    }
    for message, options in rejected.items():
        with pytest.raises(ConfigurationError, match=message):
            train(**{"task": "digits", "out": tmp_path, **options})
    assert sorted(tmp_path.rglob("*")) == before
    shutil.rmtree(tmp_path / "checkpoints")
    with pytest.raises(ConfigurationError, match="has results, but no checkpoint"):
        train(out=tmp_path, resume=True)
    assert train(out=tmp_path, overwrite=True).resumed_from is None


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"steps": 0}, "steps"),
        ({"steps": 2.5}, "an integer"),
        ({"checkpoint_every": 2}, "checkpoint_every"),
        ({"resume": "runs/a"}, "True or False"),
        ({"task": "alexnet"}, "workload"),
    ],
)
def test_invalid_arguments_raise(options, message):
    with pytest.raises(ConfigurationError, match=message):
        train(**options)


def test_diverged_run_raises_and_saves_no_model(tmp_path):
    with pytest.raises(RunError, match="lower the learning rate"):
        train(make_task(optimizer=lambda model: torch.optim.SGD(model.parameters(), lr=1e30)), out=tmp_path)
    assert not list(tmp_path.glob("*model*")) + list(tmp_path.glob("*weights*"))


@pytest.mark.extended
def test_folder_can_be_read_back_reported_and_exported(tmp_path):
    out = tmp_path / "run"
    train(steps=2, out=out)
    result = train(out=out, resume=True, evaluate_every=2)
    saved = read_run(out)
    assert saved.as_json() == result.as_json() and repr(saved) == repr(result)
    with pytest.raises(ConfigurationError, match="model"):
        saved.save_model(tmp_path / "copy")

    page = gt.write_report(out).read_text()
    assert "<h2>Training</h2>" in page and "<h2>Result</h2>" not in page and "Timeline of" in page
    assert gt.export(out, f"csv:{tmp_path / 'tables'}") == ["run"]
    rows = list(csv.DictReader((tmp_path / "tables" / "steps.csv").read_text().splitlines()))
    assert [float(row["loss"]) for row in rows] == list(result.quality.losses.values())
    assert float(rows[-1]["eval_loss"]) == result.quality.metrics["loss"]


def test_compare_keeps_models(tmp_path):
    options = {"workers": 2, "batch": 8, "steps": 4, "cluster": "ethernet-10g", "jobs": 1}
    comparison = gt.compare(task=make_task(), strategies=["ddp", "fsdp"], out=tmp_path, keep_models=True, **options)
    for result in comparison.results:
        torch.testing.assert_close(
            load_file(Path(result.out, "model/model.safetensors")), train_plain(4)[0].state_dict()
        )


@pytest.mark.extended
def test_compare_keeps_the_model_that_met_the_target(tmp_path):
    expected = train_plain(2)[0].state_dict()

    def is_expected(model, batch):
        return {"match": float(all(torch.allclose(v, expected[k], atol=1e-6) for k, v in model.state_dict().items()))}

    task = make_task(metrics=is_expected)
    options = {"workers": 2, "batch": 8, "steps": 9, "cluster": "ethernet-10g", "jobs": 1, "evaluate_every": 2}
    comparison = gt.compare(
        task=task,
        strategies=["ddp", "fsdp"],
        target_metric=1,
        one_worker_budget=0,
        out=tmp_path,
        keep_models=True,
        **options,
    )
    for result in comparison.results:
        assert result.steps > 2 and result.quality.metric == 1
        torch.testing.assert_close(load_file(Path(result.out, "model/model.safetensors")), expected)


@pytest.mark.parametrize("strategy", ["ddp", "fsdp"])
def test_nan_gradient_in_the_last_step_raises(strategy):
    task = make_task(
        loss=lambda model, batch: model(batch[0]).mean() + (model[0].bias * 0).sqrt().sum(), coupled_loss=False
    )
    with pytest.raises(RunError, match="NaN"):
        train(task, strategy=strategy, steps=1)


@pytest.mark.parametrize("strategy", ["ddp", "diloco:period=2"])
def test_channels_last_does_not_change_the_result(strategy):
    def convolution():
        return nn.Sequential(nn.Unflatten(1, (2, 2, 1)), nn.Conv2d(2, 4, (2, 1), bias=False), nn.Flatten())

    result = train(make_task(model=lambda: convolution().to(memory_format=torch.channels_last)), strategy=strategy)
    assert result.quality.losses == pytest.approx(
        train(make_task(model=convolution), strategy=strategy).quality.losses, rel=1e-4
    )


class CountingLinear(nn.Linear):
    calls = 0

    def forward(self, inputs):
        self.calls += self.training
        return super().forward(inputs)

    def get_extra_state(self):
        return {"calls": self.calls}

    def set_extra_state(self, state):
        self.calls = state["calls"]


@pytest.mark.extended
@pytest.mark.parametrize("strategy", ["ddp", "fsdp"])
def test_extra_state_is_resumed_and_saved(strategy, tmp_path):
    for steps in (1, 2):
        train(make_task(model=lambda: CountingLinear(4, 4)), strategy=strategy, steps=steps, out=tmp_path, resume=True)
    assert torch.load(tmp_path / "model" / "model.pt", weights_only=True)["_extra_state"] == {"calls": 2}


@pytest.mark.parametrize("strategy", ["fsdp", "ddp:codec=int8", "parallel", "parameter_server", "top_k", "dear"])
def test_sparse_gradients_are_rejected_before_ranks_start(strategy):
    task = make_task(model=lambda: nn.Embedding(2, 4, sparse=True), loss=lambda m, b: m((b[0] > 0).long()).mean())
    with pytest.raises(ConfigurationError, match="sparse=False"):
        train(task, strategy=strategy)
