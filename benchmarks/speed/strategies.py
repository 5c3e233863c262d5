"""Step times of strategies against PyTorch's own implementations, on two gloo processes.

Both sides train the same MLP on the same batch and take turns within one run, so that they see the same host load.
Their losses must agree.
Our step should take at most 1.05 times as long.
"""

from __future__ import annotations

import copy
import time
from collections.abc import Callable
from dataclasses import dataclass
from statistics import median
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks import post_localSGD_hook, powerSGD_hook
from torch.distributed.algorithms.model_averaging.averagers import PeriodicModelAverager

from benchmarks.common.results import Header, Outputs
from benchmarks.common.timing import format_ms
from geartrain.common.torch_compat import add_group_to_world
from geartrain.core.optim.optimizer_step import optimizer_state_by_name
from geartrain.core.strategy_api import Context, Worker
from geartrain.core.task.batch import Batch, Batches
from geartrain.core.task.definition import Task
from geartrain.core.task.rng import fork_rng
from geartrain.runtime.real.engine import RealEngine
from geartrain.strategies import parse

WIDTH = 512
LOCAL_BATCH = 32
PERIOD = 4
SYNCHRONOUS_STEPS = 8


@dataclass(frozen=True)
class WideMLP(Task):
    """Six linear layers with 1.3 million parameters, on random data."""

    name = "mlp"
    source = "random data"

    def build_model(self, seed: int) -> nn.Module:
        with fork_rng(seed):
            hidden = [module for _ in range(5) for module in (nn.Linear(WIDTH, WIDTH), nn.ReLU())]
            return nn.Sequential(*hidden, nn.Linear(WIDTH, 10))

    def build_optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        return torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)

    def batch_loss(self, model: nn.Module, batch: Batch) -> Tensor:
        return nn.functional.cross_entropy(model(batch.inputs), batch.targets)

    def batches(self, rank: int, num_workers: int, batch: int, seed: int) -> Batches:
        with fork_rng(rank):
            inputs = torch.randn(LOCAL_BATCH, WIDTH)
            targets = torch.randint(10, (LOCAL_BATCH,))
        return RepeatedBatch(Batch.pair(inputs, targets, 1 / num_workers))


@dataclass(frozen=True)
class RepeatedBatch:
    """Returns the same batch at every step, to exclude data loading from the timing."""

    batch: Batch

    def take(self, num_samples: int | None = None) -> Batch:
        return self.batch

    def state_dict(self) -> dict[str, Any]:
        return {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        return


class PyTorchDDP:
    """A hand-written DDP loop, which subclasses extend to match `worker`."""

    label = "DDP"
    bucket_cap_mb = 1

    def __init__(self, worker: Worker, group: dist.ProcessGroup, batch: Batch, seed: int) -> None:
        self.task = WideMLP()
        self.batch = batch
        model = self.task.build_model(seed)
        self.model = nn.parallel.DistributedDataParallel(model, process_group=group, bucket_cap_mb=self.bucket_cap_mb)
        self.optimizer = self.task.build_optimizer(self.model)
        self.match(worker, group)

    def match(self, worker: Worker, group: dist.ProcessGroup) -> None:
        """Make this loop compute the same updates as `worker`."""

    def step(self) -> float:
        self.optimizer.zero_grad()
        loss = self.task.batch_loss(self.model, self.batch)
        loss.backward()
        self.optimizer.step()
        return loss.item()


class PyTorchPowerSGD(PyTorchDDP):
    label = "`powerSGD_hook`"
    bucket_cap_mb = 25

    def match(self, worker: Worker, group: dist.ProcessGroup) -> None:
        state = powerSGD_hook.PowerSGDState(group, 2, start_powerSGD_iter=2, min_compression_rate=2)
        self.model.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
        for _ in range(2):  # the hook requires two uncompressed steps; both sides continue from their result
            self.step()
        saved = worker.state_dict()
        (codec_tensors,) = saved["hooks"]["shared"]["tensors"]
        state.q_memory_dict[0] = codec_tensors["q"].clone()
        rows = sum(len(parameter) for parameter in self.model.parameters() if parameter.dim() == 2)
        state.p_memory_dict[0] = torch.empty(rows * state.matrix_approximation_rank)
        saved["model"] = self.model.module.state_dict()
        by_name = optimizer_state_by_name(self.optimizer, dict(self.model.module.named_parameters()))
        saved["optimizer"]["state"] = by_name["state"]
        worker.load_state_dict(copy.deepcopy(saved))


class PyTorchPostLocalSGD(PyTorchDDP):
    label = "post-local SGD"
    bucket_cap_mb = 25

    def match(self, worker: Worker, group: dist.ProcessGroup) -> None:
        state = post_localSGD_hook.PostLocalSGDState(
            group, None, SYNCHRONOUS_STEPS, post_local_gradient_allreduce=False
        )
        self.model.register_comm_hook(state, post_localSGD_hook.post_localSGD_hook)
        self.averager = PeriodicModelAverager(PERIOD, warmup_steps=SYNCHRONOUS_STEPS + PERIOD - 1, process_group=group)

    def step(self) -> float:
        loss = super().step()
        self.averager.average_parameters(self.model.parameters())
        return loss


REFERENCES = {
    "ddp:bucket_size=1MiB": PyTorchDDP,
    "powersgd:rank=2,bucket_size=25MiB": PyTorchPowerSGD,
    f"local_sgd:period={PERIOD},warmup={SYNCHRONOUS_STEPS}": PyTorchPostLocalSGD,
}


@dataclass(frozen=True)
class AlternatingTimer:
    """A rank's entry point that returns both sides' seconds per step in each round, and their loss difference."""

    strategy: str
    reference_class: type
    rounds: int
    steps: int = 20

    def __call__(self, ctx: Context) -> tuple[list[list[float]], float]:
        task = WideMLP()
        worker = parse(self.strategy).bind(ctx, task)
        batches = task.batches(ctx.rank, ctx.num_workers, LOCAL_BATCH * ctx.num_workers, ctx.seed)
        gloo = ctx.workers.inner  # PyTorch's side should not pay for geartrain's logging
        add_group_to_world(gloo, "plain", "gloo", range(ctx.num_workers))
        reference = self.reference_class(worker, gloo, batches.take(), ctx.seed)
        sides = (lambda: worker.step(batches).loss, reference.step)
        # The first round warms up. Later, rounding differences grow, so only its losses are compared.
        ours, theirs = ([step() for _ in range(self.steps)] for step in sides)
        seconds = [[self._time_steps(step, gloo) for step in sides] for _ in range(self.rounds)]
        worker.close()
        return seconds, max(abs(a - b) for a, b in zip(ours, theirs, strict=True))

    def _time_steps(self, step: Callable[[], float], group: dist.ProcessGroup) -> float:
        group.barrier().wait()
        start = time.perf_counter()
        for _ in range(self.steps):
            step()
        return (time.perf_counter() - start) / self.steps


def compare_with_references(reference_by_strategy: dict[str, type], quick: bool) -> Outputs:
    yield Header("strategy", "reference", "our step", "theirs", "median ratio", "largest loss difference")
    for strategy, reference_class in reference_by_strategy.items():
        timer = AlternatingTimer(strategy, reference_class, 1 if quick else 8)
        rounds, difference = RealEngine("cpu", isolated=True).run(timer, workers=2).results[0]
        medians = (format_ms(median(seconds)) for seconds in zip(*rounds, strict=True))
        ratio = median(ours / theirs for ours, theirs in rounds)
        yield f"`{strategy}`", reference_class.label, *medians, f"{ratio:.2f}", f"{difference:.1e}"


def step_times(quick: bool) -> Outputs:
    yield from compare_with_references(REFERENCES, quick)
