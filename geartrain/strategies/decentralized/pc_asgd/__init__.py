"""PCASGD: models are averaged with neighbours', and of those that are late it is predicted what they are by now."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Annotated, Any, Literal

import torch
from torch import Tensor, nn

from geartrain.distributed.averaging import mixing
from geartrain.distributed.averaging.flat_model import FlatModel
from geartrain.distributed.averaging.replica_groups import average_all
from geartrain.strategies import papers
from geartrain.strategies.decentralized.dpsgd import DPSGD
from geartrain.strategies.decentralized.pc_asgd.stale_models import LateModels, Neighbour
from geartrain.training.authoring import (
    Alone,
    Attachment,
    Context,
    Equivalence,
    Loop,
    Needs,
    Range,
    Strategy,
    StrategyError,
)


@dataclass(frozen=True, kw_only=True)
class PCASGD(Strategy):
    """Workers average models with neighbours; late ones are predicted (P), left out (C), or both are blended.

        x_k'  = x_k + age * u_k - compensation / lr * u_k^2 * (how far x_i has come since)        what k is by now
        P     = mean of x_i, of neighbours' models that are there in time, and of x_k' of late ones
        C     = mean of x_i, and of neighbours' models that are there in time
        x_i  <- theta * P + (1 - theta) * C - lr * g_i(x_i)

    x_k and u_k are the latest model that has come from k, `age` steps old, and how that step changed it; with plain SGD
    u_k is -lr * g_k, and the third term the compensation of DC-ASGD.

    Differs from the paper, whose formulas were not readable and are reconstructed: u_k stands in for the gradient, so
    that momentum and Adam are predicted too, and a late neighbour of whom nothing has come yet is left out.

    Args:
        graph: whom a worker averages with: "ring", "exponential" or "uniform", as for `dpsgd`.
        delay: how old models from other machines are when they are used, in steps, 0 or more; those from the same
            machine are never late. None: each worker finds out what comes when, up to 16 steps, and waits for what is
            older.
        theta: share of P, 0 to 1. None: in each step P or C, whichever leads more along the worker's own gradient.
        compensation: how much predicted steps turn as models move, 0 or more. None: nothing is predicted, late models
            are averaged as they came: asynchronous D-PSGD.

    Costs, per step and neighbour, for S bytes of a model: S, and as much again for changes of models that may be late,
    unless theta is 0 or compensation none. Nothing of it is waited for but what is later than expected. Memory: two
    copies of the model for each neighbour and step of delay.

    Use it where wires have long latencies but carry a model or two in each step, and gradients have little noise: a
    prediction multiplies it by the delay. Not for slow wires: take `local_sgd` or `adpsgd`. With given delays runs
    repeat themselves; with those found out they depend on time. After the last step all models are averaged. All
    workers must take the same number of steps.

    Example:
        >>> str(PCASGD(delay=4, theta=0.5))
        'pc_asgd:delay=4,theta=0.5'
    """

    name = "pc_asgd"
    paper = papers.PC_ASGD
    effect = "gossip"
    needs = Needs(attachable=True)
    on_resize = "own"

    graph: Literal["ring", "exponential", "uniform"] = "ring"
    delay: int | None = None
    theta: Annotated[float, Range(0, 1)] | None = None
    compensation: float | None = 0.1

    def attach(self, ctx: Context, loop: Loop) -> Attachment:
        return _PCASGD(self, ctx, loop) if ctx.num_workers > 1 else Alone()

    def equivalences(self) -> tuple[Equivalence, ...]:
        return (
            Equivalence(PCASGD(delay=0), "equals", DPSGD()),
            Equivalence(PCASGD(delay=0, graph="exponential", theta=0.5), "equals", DPSGD(graph="exponential")),
        )


class _PCASGD(Attachment):
    saved = ("_models",)

    def __init__(self, strategy: PCASGD, ctx: Context, loop: Loop) -> None:
        self._theta, self._compensation = strategy.theta, strategy.compensation
        self._ctx, self._loop = ctx, loop
        self._flat = FlatModel(loop.model, loop.optimizer)
        received = mixing.sources(strategy.graph, ctx.num_workers)
        self._models = LateModels(
            ctx,
            received[ctx.rank],
            mixing.targets(received)[ctx.rank],
            None if strategy.delay is None else _ages(ctx, strategy.delay),
            changes=strategy.theta != 0 and strategy.compensation is not None,
        )
        self._now: list[Tensor] = []  # the model as the step began; none between steps
        self._mixed: list[Tensor] = []

    @property
    def hears_arrivals(self) -> bool:
        return False  # a task says when a step begins

    def step_begins(self) -> None:
        if not self._now:
            self._now = self._flat.values()
            self._models.begin(self._now)

    def arrived(self, parameter: nn.Parameter, *, last: bool) -> None:
        self.step_begins()

    def gradients_ready(self) -> None:
        self.step_begins()
        weight = self._loop.share() * self._ctx.num_workers
        if weight != 1:
            for parameter in self._loop.model.parameters():
                if parameter.grad is not None:
                    parameter.grad.mul_(weight)

    @torch.no_grad()
    def before_step(self) -> None:
        """The model becomes the blend, to which the optimizer then adds its step."""
        self.step_begins()  # with a closure the backward comes later
        neighbours = self._models.take()
        mixed = _mean(self._now, [one.model for one in neighbours if not one.age])
        if self._theta != 0 and any(one.age for one in neighbours):
            predicted = _mean(self._now, [self._predicted(one) for one in neighbours])
            mixed = self._blend(predicted, mixed)
        self._flat.put(mixed)
        self._mixed = mixed

    def _predicted(self, one: Neighbour) -> list[Tensor]:
        if not one.age or self._compensation is None:
            return one.model
        parts = zip(one.model, one.change, one.moved, self._flat.rates(), strict=True)
        return [predict(x, u, moved, one.age, self._compensation / lr if lr else 0.0) for x, u, moved, lr in parts]

    def _blend(self, predicted: list[Tensor], clipped: list[Tensor]) -> list[Tensor]:
        pairs = zip(predicted, clipped, strict=True)
        if self._theta is not None:
            return [torch.lerp(c, p, self._theta) for p, c in pairs]
        better = self._downhill(predicted) >= self._downhill(clipped)
        return [torch.where(better.to(p.device), p, c) for p, c in pairs]

    def _downhill(self, candidate: list[Tensor]) -> Tensor:
        """How much of the way to a candidate, with this worker's own step, goes against its gradient."""
        along, length = (torch.zeros((), device=self._ctx.device) for _ in range(2))
        for x, now, g, lr in zip(candidate, self._now, self._flat.gradients(), self._flat.rates(), strict=True):
            way = x - now - lr * g
            along = along - (way * g).sum().to(along)
            length = length + way.square().sum().to(length)
        return along / length.sqrt().clamp(min=1e-30)

    @torch.no_grad()
    def after_step(self) -> None:
        self._models.end([x - mixed for x, mixed in zip(self._flat.values(), self._mixed, strict=True)])
        self._now, self._mixed = [], []

    def finish(self) -> None:
        """The answer: the mean of all models."""
        self._models.drain()
        flats = self._flat.values()
        average_all(flats, self._loop.model, self._models.group)
        self._flat.put(flats)


def _ages(ctx: Context, delay: int) -> list[int]:
    """Of models from each worker: those on other machines are late."""
    nodes = ctx.nodes[: ctx.num_workers]
    if delay and len(set(nodes)) == 1:
        raise StrategyError(
            f"pc_asgd: delay={delay} is that of models from other machines, and all {ctx.num_workers} workers share "
            "one.\n  leave out delay, or give 0"
        )
    return [0 if node == nodes[ctx.rank] else delay for node in nodes]


def predict(model: Tensor, change: Tensor, moved: Tensor, age: int, turn: float) -> Tensor:
    """x + age * u - turn * u^2 * moved: a model `age` steps after it was changed by u."""
    return model + age * change - turn * change.square() * moved


def _mean(mine: list[Tensor], others: Sequence[list[Tensor]]) -> list[Tensor]:
    """With equal weights, in the order of D-PSGD's sum."""
    weight, found = 1 / (len(others) + 1), []
    for flat, *rest in zip(mine, *others, strict=True):
        total = flat * weight
        for other in rest:
            total.add_(other, alpha=weight)
        found.append(total)
    return found
