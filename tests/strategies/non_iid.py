"""Helpers for training on IID digits, or on digits sorted so that each worker sees only some labels."""

from dataclasses import dataclass

import torch

from geartrain.engines.simulated.engine import SimulatedEngine
from geartrain.models.tasks.digits import Digits
from geartrain.perf.cluster.files import load_cluster
from geartrain.strategies import parse
from geartrain.training.task.batch import Batches
from geartrain.training.task.data_source import DataSource
from geartrain.training.task.sharded_batches import ShardedBatches
from geartrain.training.trainer import Trainer

CLUSTER = load_cluster("ethernet-10g")


@dataclass(frozen=True, kw_only=True)
class SortedDigits(Digits):
    """Worker r draws from the r-th part of the samples in the order of their labels."""

    name = "sorted-digits"

    def batches(self, rank: int, num_workers: int, batch: int, seed: int) -> Batches:
        whole = super().batches(0, 1, batch, seed)
        assert isinstance(whole, ShardedBatches)
        inputs, targets = whole.source.dataset.tensors
        order = torch.argsort(targets, stable=True).chunk(num_workers)[rank]
        dealt = ShardedBatches(
            DataSource.from_tensors(inputs[order], targets[order]),
            rank=0,
            num_workers=1,
            batch=batch // num_workers,
            seed=seed,
        )
        return EquallyWeightedBatches(dealt, num_workers)


class EquallyWeightedBatches:
    """Wraps one worker's batches and gives them the weight 1 / num_workers."""

    def __init__(self, inner, num_workers):
        self.inner, self.num_workers = inner, num_workers

    def take(self, num_samples=None):
        batch = self.inner.take(num_samples)
        return batch.pair(batch.inputs, batch.targets, 1 / self.num_workers)

    def state_dict(self):
        return self.inner.state_dict()

    def load_state_dict(self, state):
        self.inner.load_state_dict(state)


def train(text, task, *, workers=4, steps=120, batch=64):
    """Return worker 0's metrics and the mean loss over all workers in each step."""
    training = Trainer(strategy=parse(text), task=task, steps=steps, batch=batch)
    results = SimulatedEngine().run(training, CLUSTER, workers=workers).results
    losses = [sum(step) / workers for step in zip(*(result.losses for result in results), strict=True)]
    return results[0].metrics, losses
