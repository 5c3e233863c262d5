"""A quadratic task with known gradients and per-worker data, and a recorder of its trajectories."""

from dataclasses import dataclass

import torch
from torch import Tensor, nn

from geartrain.core.context import Context
from geartrain.core.task.batch import Batch
from geartrain.core.task.definition import Task
from geartrain.core.worker import Service
from geartrain.simulator.cluster import Cluster
from geartrain.simulator.cluster.files import load_cluster
from geartrain.simulator.compute.models import ComputeModel
from geartrain.simulator.simulated.engine import SimulatedEngine
from geartrain.strategies import parse

CLUSTER = load_cluster("ethernet-10g")


class Point(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.x = nn.Parameter(torch.tensor([1.0, -2.0, 3.0], dtype=torch.float64))


@dataclass(frozen=True)
class Quadratic(Task):
    """Worker i's loss in step t is half of |x - b_i(t)|^2, so its gradient is x - b_i(t).

    Attributes:
        weights: of the workers, adding up to 1.
        spread: how far the b_i lie apart.
        same: all workers see worker 0's data.
    """

    name = "quadratic"
    source = "made for tests"

    weights: tuple[float, ...] = (0.5, 0.5)
    rate: float = 0.125
    momentum: float = 0.0
    decay: float = 0.0
    spread: float = 1.0
    same: bool = False

    def build_model(self, seed: int) -> nn.Module:
        return Point()

    def build_optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        return torch.optim.SGD(model.parameters(), lr=self.rate, momentum=self.momentum, weight_decay=self.decay)

    def batch_loss(self, model: nn.Module, batch: Batch) -> Tensor:
        return 0.5 * (model.x - batch.inputs).square().sum(1).mean()

    def batches(self, rank: int, num_workers: int, batch: int, seed: int) -> "QuadraticBatches":
        return QuadraticBatches(self, rank)


def target(task: Quadratic, rank: int, step: int) -> Tensor:
    generator = torch.Generator().manual_seed(1000 * (0 if task.same else rank) + step)
    return task.spread * torch.randn(3, generator=generator, dtype=torch.float64)


class QuadraticBatches:
    def __init__(self, task: Quadratic, rank: int) -> None:
        self.task, self.rank, self.step = task, rank, 0

    def take(self, num_samples: int | None = None) -> Batch:
        inputs = target(self.task, self.rank, self.step).unsqueeze(0)
        self.step += 1
        return Batch.pair(inputs, inputs, self.task.weights[self.rank])

    def state_dict(self) -> dict[str, int]:
        return {"step": self.step}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self.step = state["step"]


@dataclass(frozen=True)
class History:
    """The trajectory of every worker's model.

    Attributes:
        task: The task that was trained.
        x: `x[worker][t]` is the model after t steps, including any averaging in that step.
        end: Each worker's model after `finish`.
    """

    task: Quadratic
    x: list[list[Tensor]]
    end: list[Tensor]

    def gradient(self, worker: int, step: int) -> Tensor:
        return self.x[worker][step] - target(self.task, worker, step)

    def mean(self, step: int) -> Tensor:
        """Return the weighted mean of the workers' models after `step` steps."""
        return sum((p * x[step] for p, x in zip(self.task.weights, self.x, strict=True)), torch.zeros(3))

    def mean_gradient(self, step: int) -> Tensor:
        weighted = [p * self.gradient(i, step) for i, p in enumerate(self.task.weights)]
        return sum(weighted, torch.zeros(3))


def history(
    text: str, task: Quadratic, steps: int, cluster: Cluster = CLUSTER, compute: ComputeModel | None = None
) -> History:
    """Train on the simulated engine and record the models. Compute is free unless `compute` is given."""

    strategy = parse(text)

    def main(ctx: Context) -> tuple[list[Tensor], Tensor] | None:
        worker = strategy.bind(ctx, task)
        if isinstance(worker, Service):
            return worker.run()
        batches = task.batches(ctx.rank, ctx.num_workers, ctx.num_workers, 0)
        seen = [worker.model.x.detach().clone()]
        for _ in range(steps):
            worker.step(batches)
            seen.append(worker.model.x.detach().clone())
        worker.finish()
        worker.close()
        return seen, worker.model.x.detach().clone()

    workers = len(task.weights)
    services = strategy.roles(workers).services
    results = SimulatedEngine(compute).run(main, cluster, workers=workers, services=services).results[:workers]
    return History(task, [seen for seen, _ in results], [end for _, end in results])


def plain_trajectory(task: Quadratic, steps: int, rank: int = 0) -> list[Tensor]:
    """Return one worker's models over a plain training loop without a strategy."""
    model = Point()
    optimizer = task.build_optimizer(model)
    batches, seen = task.batches(rank, 1, 1, 0), [model.x.detach().clone()]
    for _ in range(steps):
        optimizer.zero_grad()
        task.batch_loss(model, batches.take()).backward()
        optimizer.step()
        seen.append(model.x.detach().clone())
    return seen
