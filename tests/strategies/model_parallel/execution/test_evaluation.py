"""Tests that sharded models are evaluated by all ranks, with the results of a plain evaluation."""

import threading
from collections import Counter

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import geartrain as gt
from geartrain.core.task.evaluation import evaluate_metrics

WIDTH = 64  # so that the weights are large enough to be gathered on demand
NUM_BLOCKS = 6


class Block(nn.Module):
    def __init__(self):
        super().__init__()
        self.up = nn.Linear(WIDTH, 2 * WIDTH)
        self.down = nn.Linear(2 * WIDTH, WIDTH)

    def forward(self, hidden):
        return hidden + self.down(self.up(hidden).relu())


def make_task(num_samples, observe=lambda model: None, with_batch_norm=False):
    def make_model():
        norm = [nn.BatchNorm1d(WIDTH)] if with_batch_norm else []
        return nn.Sequential(*norm, *(Block() for _ in range(NUM_BLOCKS)))

    def metrics(model, batch):
        inputs, repeats = batch
        for _ in range(repeats[0]):  # as in generation, the number of forward passes depends on the data
            inputs = model(inputs + torch.randn_like(inputs))
        observe(model)
        return {"size": inputs.abs().mean(), "positive": (inputs.relu().mean(), (inputs > 0).sum())}

    inputs = torch.randn(16, WIDTH, generator=torch.Generator().manual_seed(0))
    data = TensorDataset(inputs, torch.arange(16) % 4)
    return gt.Task(
        model=make_model,
        train_data=data,
        eval_data=TensorDataset(*data[:num_samples]),
        eval_batch_size=3,
        loss=lambda model, batch: model(batch[0]).square().mean(),
        metrics=metrics,
        optimizer=lambda model: torch.optim.SGD(model.parameters(), lr=0.01),
    )


def train(task, strategy, workers, **options):
    return gt.train(task, strategy=strategy, workers=workers, steps=2, batch=8, engine="simulated", **options)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("strategy", "workers", "num_samples"),
    [
        ("fsdp", 3, 13),
        ("fsdp", 3, 2),  # two ranks have no batch
        ("tensor_parallel", 2, 7),
        ("pipeline", 2, 7),
        ("parallel:tp=2,pp=2", 4, 13),
        ("spp", 2, 7),
    ],
)
def test_sharded_evaluation_equals_a_plain_one(strategy, workers, num_samples):
    batches_by_thread = Counter()
    loaded_weights = []

    def observe(model):
        if threading.current_thread() is not threading.main_thread():  # a simulated rank
            batches_by_thread[threading.get_ident()] += 1
            weights = [parameter for parameter in model.parameters() if parameter.dim() == 2]
            with torch._C.DisableTorchFunction():  # asking for a storage would load it
                loaded_weights.append(sum(weight.untyped_storage().nbytes() >= weight.nbytes for weight in weights))

    task = make_task(num_samples, observe)
    result = train(task, strategy, workers)
    num_batches = -(-num_samples // 3)
    assert len(batches_by_thread) == min(workers, num_batches)
    if strategy in ("pipeline", "spp"):  # after a trial, each stage evaluates with the weights that it holds
        assert max(loaded_weights) < 2 * NUM_BLOCKS
    else:
        assert batches_by_thread.total() == num_batches
        assert max(loaded_weights) <= 4 < 2 * NUM_BLOCKS
    assert result.quality.metrics == pytest.approx(evaluate_metrics(task, result.model), rel=1e-6)


@pytest.mark.extended
def test_all_ranks_evaluate_with_the_buffers_of_the_saved_model():
    task = make_task(13, with_batch_norm=True)
    result = train(task, "fsdp", 2)
    assert result.quality.metrics == pytest.approx(evaluate_metrics(task, result.model), rel=1e-6)


@pytest.mark.extended
def test_diverged_replicas_are_evaluated_as_their_mean(tmp_path):
    strategy = gt.Parallel(dp_shard=2, replicate=gt.LocalSGD(period=5))
    task = make_task(13)
    result = train(task, strategy, 4, out=tmp_path, evaluate_every=2, keep_best="size")
    assert result.quality.evaluations[2] == pytest.approx(evaluate_metrics(task, result.best_model), rel=1e-6)
    assert result.quality.evaluations[2] == pytest.approx(
        result.quality.metrics, rel=1e-6
    )  # the last round takes that mean
