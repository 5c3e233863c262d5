"""Trains one recipe with a parallel strategy and with a plain loop."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch
from torch.utils.data import default_collate

import geartrain as gt
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.costs.resolution import resolve_with_costs
from geartrain.strategies import parse
from tests.architectures import ARCHITECTURES
from tests.conformance.cases import SIMULATED
from tests.conformance.harness import CLUSTER
from tests.plain_loop import grouped_adamw, train_plain, warmup_decay


@dataclass(frozen=True)
class Recipe:
    """A model and its data, trained with parameter groups, clipping and a schedule."""

    model: Callable[[], torch.nn.Module]
    samples: list[Any]
    loss: Callable[..., Any]
    steps: int = 2
    collate: Callable[..., Any] = default_collate

    @classmethod
    def of(cls, name, steps=2, batch=16, **options):
        architecture = ARCHITECTURES[name]
        return cls(lambda: architecture.build(**options), architecture.samples(steps * batch), architecture.loss, steps)

    @property
    def batch(self):
        return len(self.samples) // self.steps

    def task(self, **changes):
        parts = {"optimizer": grouped_adamw, "lr_scheduler": warmup_decay, "max_grad_norm": 0.5, **changes}
        return gt.Task(
            model=self.model, train_data=self.samples, loss=self.loss, collate_fn=self.collate, shuffle=False, **parts
        )

    def plain(self):
        """Return the model after a plain loop."""
        torch.manual_seed(0)
        model, starts = self.model(), range(0, len(self.samples), self.batch)
        batches = [self.collate(self.samples[start : start + self.batch]) for start in starts]
        train_plain(model, batches, self.loss, grouped_adamw, warmup_decay, 0.5)
        return model

    def main(self, strategy, workers, **changes):
        strategy = parse(strategy) if isinstance(strategy, str) else strategy
        resolved = resolve_with_costs(strategy, None, Placement(CLUSTER, workers), self.batch)
        return TrainAndGather(resolved, self.task(**changes), self.steps, self.batch)

    def train(self, strategy, workers, **changes):
        """Return each rank's full state dict after a simulated run."""
        return SIMULATED.run(self.main(strategy, workers, **changes), CLUSTER, workers=workers).results

    def check(self, strategy, workers):
        assert_all_close(self.train(strategy, workers), self.plain().state_dict())


@dataclass(frozen=True)
class TrainAndGather:
    strategy: Any
    task: Any
    steps: int
    batch: int

    def __call__(self, ctx):
        worker = ctx.bind(self.strategy, self.task)
        batches = self.task.batches(*self.strategy.data_shard(ctx.rank, ctx.num_workers), self.batch, 0)
        for step in range(self.steps):
            torch.manual_seed(step)
            worker.step(batches)
        worker.finish()
        worker.gather_full_model()
        worker.close()
        return worker.model.state_dict()


def assert_all_close(states, expected):
    """A step moves each weight by up to 0.01."""
    for state in states:
        torch.testing.assert_close(state, expected, rtol=0, atol=2e-6)


def mlp_recipe(model, steps=2, batch=8, width=6):
    """Return a regression recipe for a model with `width` inputs and outputs."""
    samples = torch.randn(steps * batch, 2, width, generator=torch.Generator().manual_seed(1))
    return Recipe(
        model, list(map(tuple, samples)), lambda model, pair: (model(pair[0]) - pair[1]).square().mean(), steps
    )


def residual_mlp(depth=4, width=6):
    return torch.nn.Sequential(*(ResidualMLP(width) for _ in range(depth)))


class ResidualMLP(torch.nn.Module):
    def __init__(self, width):
        super().__init__()
        self.up, self.down = torch.nn.Linear(width, width + 4), torch.nn.Linear(width + 4, width)

    def forward(self, x):
        return x + self.down(self.up(x).tanh())
