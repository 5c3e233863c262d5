"""Tests that the mean of the replicas, buffers included, is what a run evaluates and saves."""

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.data import TensorDataset

import geartrain as gt

LABELS = torch.arange(64) % 4
INPUTS = torch.eye(4)[LABELS] * (1 + LABELS[:, None]) + torch.randn(64, 4, generator=torch.Generator().manual_seed(0))


def classifier(**changes):
    options = {
        "model": lambda: nn.Sequential(nn.BatchNorm1d(4, momentum=None), nn.Linear(4, 4)),
        "train_data": TensorDataset(INPUTS, LABELS),
        "eval_data": TensorDataset(INPUTS, LABELS),
        "eval_batch_size": 64,
        "partition": "sorted",
        "loss": lambda model, batch: F.cross_entropy(model(batch[0]), batch[1]),
        "optimizer": lambda model: torch.optim.SGD(model.parameters(), lr=0.3),
    }
    return gt.Task(**(options | changes))


def train(task, strategy, steps, **options):
    options = {"engine": "simulated", "cluster": "ethernet-100m", "workers": 4, "batch": 64} | options
    return gt.train(task, strategy=strategy, steps=steps, progress=False, **options)


def loss_of(model):
    return F.cross_entropy(model(INPUTS), LABELS).item()


@pytest.mark.parametrize(
    "strategy",
    [
        "dpsgd",
        "local_sgd:period=4",
        "ddp",
        pytest.param("parallel:dp_replicate=2,dp_shard=2,replicate=local_sgd", marks=pytest.mark.extended),
    ],
)
def test_curve_and_saved_model_equal_the_run_that_stops_there(strategy):
    curve = train(classifier(), strategy, 5, evaluate_every=3).quality.evaluations
    stopped = train(classifier(), strategy, 3)
    assert curve[3]["loss"] == pytest.approx(stopped.quality.metrics["loss"], rel=1e-5)
    assert loss_of(stopped.model) == pytest.approx(stopped.quality.metrics["loss"], rel=1e-5)
    # Each worker has seen only its own class, and all of it.
    torch.testing.assert_close(stopped.model[0].running_mean, INPUTS.mean(0))


def test_evaluation_changes_neither_times_nor_training(tmp_path):
    cluster = tmp_path / "uneven.toml"
    cluster.write_text(
        'name = "uneven"\nsource = "chosen"\n[[nodes]]\nname = "node"\ncount = 4\ndevice = "rtx-4090"\n'
        '[topology]\nkind = "star"\nlink = { bandwidth = "1 Gbit/s", latency = "10 us" }\n'
        '[[events]]\nat = "0 s"\nnode = "node-2"\naction = "slows to 0.1"\n'
    )
    plain = train(classifier(), "dpsgd", 6, cluster=cluster)
    evaluated = train(classifier(), "dpsgd", 6, cluster=cluster, evaluate_every=2)
    assert evaluated.quality.losses == plain.quality.losses
    assert evaluated.timing.loss_times == plain.timing.loss_times
    assert evaluated.traffic.link_bytes == plain.traffic.link_bytes


def drifting_task():
    """Worker c moves its one weight from 0 to c in a single step, and the metric is that weight."""

    def build():
        model = nn.Linear(1, 1, bias=False)
        nn.init.zeros_(model.weight)
        return model

    return classifier(
        model=build,
        loss=lambda model, batch: (model.weight - batch[1]).square().mean() / 2,
        optimizer=lambda model: torch.optim.SGD(model.parameters(), lr=1.0),
        metrics=lambda model, batch: {"weight": model.weight.item(), "error": model.weight.item()},
    )


@pytest.mark.parametrize("engine", ["simulated", pytest.param("real", marks=pytest.mark.extended)])
def test_replicas_are_reported_where_they_differ(engine):
    options = {"engine": engine, "cluster": "local" if engine == "real" else "ethernet-100m", "workers": 2}
    result = train(drifting_task(), "local_sgd:period=2", 3, evaluate_every=1, **options)
    assert [metrics["weight"] for metrics in result.quality.evaluations.values()] == [1.5, 1.5, 1.5]
    assert list(result.quality.replica_metrics) == [1, 3]
    assert result.quality.replica_metrics[3]["weight"] == {"mean": 1.5, "worst": 0.5, "spread": 1.0}
    assert result.quality.replica_metrics[3]["error"]["worst"] == 2.5


def test_workers_end_together_if_the_last_step_meets_the_target():
    options = {"cluster": "ethernet-100m", "workers": 2, "batch": 64, "jobs": 1}
    comparison = gt.compare(
        task=drifting_task(),
        strategies="local_sgd:period=10",
        steps=10,
        target_metric=1,
        one_worker_budget=0,
        **options,
    )
    assert [(result.error, result.quality.steps_to_target) for result in comparison.results] == [(None, 10)]


def test_checkpoint_holds_the_mean_and_each_replica_resumes_from_its_own(tmp_path):
    options = {"evaluate_every": 3, "keep_best": "loss", "out": tmp_path}
    first = train(classifier(), "dpsgd", 3, **options)
    assert loss_of(first.best_model) == pytest.approx(first.quality.evaluations[3]["loss"], rel=1e-5)
    resumed = train(classifier(), "dpsgd", 6, resume=True, **options)
    whole = train(classifier(), "dpsgd", 6, evaluate_every=3)
    assert resumed.quality.losses == whole.quality.losses
    assert resumed.quality.replica_metrics == whole.quality.replica_metrics
