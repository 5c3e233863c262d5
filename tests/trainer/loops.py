"""Typical user training loops, defined at module level so that rank processes can import them."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.nn.utils import clip_grad_norm_

import geartrain
from geartrain.core.context import Context
from geartrain.simulator.cluster.files import load_cluster
from geartrain.simulator.simulated.engine import SimulatedEngine
from geartrain.strategies import STRATEGY_REGISTRY, parse

CLUSTER = load_cluster("ethernet-10g")
BUCKETS = "ddp:bucket_size=64B"

# Options with which a few steps include several exchanges. With a longer delay, `sasg` needs a closure.
_SHORT_RUNS = {
    "diloco": "diloco:period=4",
    "streaming_diloco": "streaming_diloco:period=4,fragments=2",
    "kaldi_ng_sgd": "kaldi_ng_sgd:period=4",
    "pc_asgd": "pc_asgd:delay=2",
    "sasg": "sasg:delay=1",
}
ATTACHABLE = [
    _SHORT_RUNS.get(name, name)
    for name, entry in STRATEGY_REGISTRY.items()
    if entry.kind().requirements.attachable and name != "single"
]


class Net(nn.Module):
    """A tied pair of layers, a frozen one, a buffer, and a layer that only some inputs reach."""

    def __init__(self) -> None:
        super().__init__()
        self.first = nn.Linear(3, 3)
        self.frozen = nn.Linear(3, 3).requires_grad_(False)
        self.middle = nn.Linear(3, 5)
        self.sometimes = nn.Linear(5, 5)
        self.tied = nn.Linear(3, 3)
        self.tied.weight = self.first.weight
        self.last = nn.Linear(5, 2)
        self.register_buffer("scale", torch.ones(3) * torch.rand(()))

    def forward(self, inputs: Tensor, detour: bool = True) -> Tensor:
        hidden = self.frozen(self.tied(self.first(inputs).tanh()) * self.scale)
        hidden = self.middle(hidden).tanh()
        return self.last(self.sometimes(hidden).tanh() if detour else hidden)


def data(rank: int, step: int, samples: int = 4) -> tuple[Tensor, Tensor]:
    generator = torch.Generator().manual_seed(100 * step + rank)
    inputs = torch.randn(samples, 3, generator=generator)
    return inputs, torch.stack([inputs.prod(1), inputs.sum(1)], 1)


def always(rank: int, step: int) -> bool:
    return True


def uneven(rank: int, step: int) -> bool:
    """Return whether the optional layer is used: not by worker 0 in odd steps, and by no worker in step 2."""
    return step != 2 and not (rank == 0 and step % 2)


@dataclass(frozen=True)
class UserLoop:
    """A rank's entry point that runs a few steps of a training loop and returns the values under test.

    Attributes:
        strategy: A strategy string, "torch-ddp" for PyTorch's DDP, or "none" for no synchronization.
        num_microbatches: Backward passes per step.
        keep_grads: Zero the gradients in place instead of setting them to None.
        weighted: Use local batches of different sizes.
        uses_optional_layer: Given rank and step, returns whether the optional layer runs.
    """

    strategy: str = "ddp"
    steps: int = 4
    num_microbatches: int = 1
    clip: float | None = None
    dtype: torch.dtype = torch.float32
    autocast: bool = False
    keep_grads: bool = False
    adam: bool = False
    weighted: bool = False
    skip_unused: bool = False
    uses_optional_layer: Callable[[int, int], bool] = always

    def __call__(self, ctx: Context) -> dict[str, Any]:
        torch.manual_seed(ctx.rank)  # workers start from different weights, which must not matter
        model = Net().to(self.dtype)
        wrapped = self.wrapped(model)
        optimizer = self.optimizer(model)
        names = list(model.state_dict())
        norms: list[float] = []
        with self.attached(model, optimizer, ctx):
            scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 2, 0.5)
            for step in range(self.steps):
                norms.append(self.step(ctx, wrapped, optimizer, step))
                scheduler.step()
            state = optimizer.state_dict()
        return {
            "weights": [p.detach().clone() for p in model.parameters()],
            "buffers": [b.clone() for b in model.buffers()],
            "norms": norms,
            "names": names == list(model.state_dict()),
            "state": sorted(state),
            "hooks": count_hooks(model, optimizer),
            "rates": [group["lr"] for group in optimizer.param_groups],
        }

    def wrapped(self, model: nn.Module) -> nn.Module:
        if self.strategy != "torch-ddp":
            return model
        return DistributedDataParallel(model, bucket_cap_mb=1e-4, find_unused_parameters=self.skip_unused)

    def optimizer(self, model: Net) -> torch.optim.Optimizer:
        head = [*model.last.parameters()]
        body = [p for p in model.parameters() if p.requires_grad and not any(p is h for h in head)]
        groups = [{"params": body}, {"params": head, "lr": 0.05, "weight_decay": 0.01}]
        return torch.optim.Adam(groups, lr=0.01) if self.adam else torch.optim.SGD(groups, lr=0.1, momentum=0.9)

    def attached(self, model: nn.Module, optimizer: torch.optim.Optimizer, ctx: Context) -> Any:
        if self.strategy in ("torch-ddp", "none"):
            return contextlib.nullcontext()
        weight = (lambda: batch_fraction(ctx.rank, ctx.num_workers)) if self.weighted else None
        return geartrain.attach(
            model,
            optimizer,
            strategy=parse(self.strategy),
            ctx=ctx,
            num_microbatches=self.num_microbatches,
            batch_weight=weight,
            skip_unused=self.skip_unused,
        )

    def step(self, ctx: Context, model: nn.Module, optimizer: torch.optim.Optimizer, step: int) -> float:
        optimizer.zero_grad(set_to_none=not self.keep_grads)
        for micro in range(self.num_microbatches):
            quiet = isinstance(model, DistributedDataParallel) and micro < self.num_microbatches - 1
            with model.no_sync() if quiet else contextlib.nullcontext():
                samples = 3 + ctx.rank if self.weighted else 4
                inputs, targets = data(ctx.rank, self.num_microbatches * step + micro, samples)
                with torch.autocast("cpu", torch.bfloat16, enabled=self.autocast):
                    output = model(inputs.to(self.dtype), self.uses_optional_layer(ctx.rank, step))
                loss = nn.functional.mse_loss(output, targets.to(output.dtype)) / self.num_microbatches
                loss.backward()
        norm = clip_grad_norm_(model.parameters(), self.clip) if self.clip else torch.zeros(())
        optimizer.step()
        return norm.item()


def batch_fraction(rank: int, workers: int) -> float:
    """Return a worker's fraction of a global batch in which worker r has 3 + r samples."""
    return (3 + rank) / sum(3 + r for r in range(workers))


def count_hooks(model: nn.Module, optimizer: torch.optim.Optimizer) -> int:
    """Return the number of hooks on the parameters and the optimizer."""
    on_parameters = sum(len(p._post_accumulate_grad_hooks or ()) for p in model.parameters())
    return on_parameters + len(optimizer._optimizer_step_pre_hooks) + len(optimizer._optimizer_step_post_hooks)


def make_linear_model(ctx: Context) -> tuple[nn.Module, torch.optim.Optimizer]:
    """Return a linear layer and its optimizer. The weight gradient of its summed output is the summed input."""
    torch.manual_seed(ctx.rank)
    model = nn.Linear(3, 1)
    return model, torch.optim.SGD(model.parameters(), lr=0.5)


def rank_inputs(ctx: Context) -> Tensor:
    return torch.full((2, 3), ctx.rank + 1.0)


def run(main: Callable[[Context], Any], workers: int = 2) -> list[Any]:
    """Run `main` on simulated workers and return their results."""
    return SimulatedEngine().run(main, CLUSTER, workers=workers).results
