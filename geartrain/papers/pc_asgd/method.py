"""PC-ASGD: gossip training that extrapolates stale neighbor models to the current step, or ignores them."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Annotated, Literal

import torch
from torch import Tensor

from geartrain.comm.averaging import gossip_graphs
from geartrain.comm.averaging.flat_tensors import FlatModel
from geartrain.comm.averaging.replica_groups import float_buffers
from geartrain.comm.codecs.base import at_least_fp32
from geartrain.compare.conformance.claims import Claims, Equivalence
from geartrain.core.options.fields import AccumulationOptions, Range
from geartrain.core.strategy import Paper, Requirements, Strategy
from geartrain.core.strategy_api import Context, NoOpHooks, StepHooks, StrategyError, TrainingLoop
from geartrain.papers.pc_asgd.stale_models import MAX_DELAY, NeighborModel, StaleModelExchange
from geartrain.simulator.costs.model import CostModel
from geartrain.simulator.descriptions import describes
from geartrain.strategies.decentralized.dpsgd import DPSGD

_STEPS_TO_ADAPT_DELAY = 20
"""On a slow link, no worker waits for its neighbors until the delay has grown to its limit."""


@dataclass(frozen=True, kw_only=True)
class PCASGD(AccumulationOptions, Strategy):
    """Workers average models with neighbors; stale ones are predicted (P), left out (C), or both.

        x_k'  = x_k + age * u_k - compensation / lr * u_k^2 * (drift of x_i since then)       predicted model of k
        P     = mean of x_i, the up-to-date neighbor models, and x_k' for the stale ones
        C     = mean of x_i and the up-to-date neighbor models
        x_i  <- theta * P + (1 - theta) * C - lr * g_i(x_i)

    Here g_i is the gradient of worker i, and x_i its model.

    x_k is the latest model received from k, `age` steps old, and u_k is the update of that step. With plain SGD, u_k is
    -lr * g_k and the third term is the delay compensation of DC-ASGD.

    Differs from the paper, whose formulas we could not read and have reconstructed: u_k replaces the gradient, so that
    momentum and Adam are predicted too; a neighbor is left out until its first model arrives.

    Args:
        graph: the neighbor graph: "ring", "exponential" or "uniform", as for `dpsgd`.
        delay: age in steps at which models from other machines are used, 0 or more; models from the same machine are
            never stale. None: each worker adapts the delays to arrival times, up to 16 steps, and waits beyond that.
        theta: weight of P, 0 to 1. P repeats one update `age` times, and overshoots unless theta * age * lr is about
            a stable learning rate. None: each step takes P or C, whichever agrees more with the worker's own descent
            direction. That is nearly always C, so that machines hardly learn from each other before the last step.
        compensation: strength of the delay compensation, 0 or more. None: no prediction; stale models are averaged as
            received, which is asynchronous D-PSGD.

    Costs, per step and neighbor, for a model of S bytes: S, plus S for the update of a model that may be stale, unless
    theta is 0 or compensation is none. Workers wait only for messages that arrive later than expected. Memory: two
    copies of the model per neighbor and step of delay.

    Use it if links have high latency but enough bandwidth for one or two models per step. For low bandwidth,
    use `local_sgd` or `adpsgd`. Runs are
    reproducible with a fixed delay, and depend on timing otherwise. After the last step all models are averaged.
    Without a fixed delay, a faster worker takes more of a task's batches, and all exchange once per global batch.

    Example:
        >>> str(PCASGD(delay=4, theta=0.5))
        'pc_asgd:delay=4,theta=0.5'
    """

    name = "pc_asgd"
    summary = "non-blocking gossip: stale models of neighbours are predicted or dropped"
    paper = Paper(
        title="Asynchronous Training Schemes in Distributed Learning with Time Delay",
        authors="Haoxiang Wang, Zhanhong Jiang, Chao Liu, Soumik Sarkar, Dongxiang Jiang, Young M. Lee",
        year=2022,
        venue="arXiv 2208.13154",
        section="abstract; the formulas are reconstructed; DC-ASGD is arXiv 1609.08326",
    )
    effect = "gossip"
    requirements = Requirements(attachable=True)
    on_lost_worker = "survives"
    on_resize = "own"

    graph: Literal["ring", "exponential", "uniform"] = "ring"
    delay: int | None = None
    theta: Annotated[float, Range(0, 1)] | None = 0.1
    compensation: float | None = 0.1

    @property
    def predicts(self) -> bool:
        """Whether stale models are extrapolated, for which their updates are sent too."""
        return self.theta != 0 and self.compensation is not None

    @property
    def profiling_steps(self) -> int:
        return _STEPS_TO_ADAPT_DELAY if self.delay is None else self.delay

    def asynchronous_groups(self, nodes: Sequence[int]) -> Sequence[Sequence[int]]:
        if self.delay is not None:  # the paper's rule, in which all workers take each step
            return super().asynchronous_groups(nodes)
        return [[rank] for rank in range(len(nodes))]

    def attach(self, ctx: Context, loop: TrainingLoop) -> StepHooks:
        if ctx.num_workers == 1:
            return NoOpHooks()
        return PCASGDHooks(self, ctx, loop)


@describes(PCASGD)
class PCASGDCostModel(CostModel):
    """The cost of a step of `pc_asgd`."""

    strategy: PCASGD

    @property
    def steps_per_wait(self) -> int:
        strategy = self.strategy
        delay = MAX_DELAY if strategy.delay is None else strategy.delay
        # A model leaves as its step begins, and the update as it ends.
        return max(1, delay) if strategy.predicts else delay + 1


@describes(PCASGD)
class PCASGDClaims(Claims):
    """The results that `pc_asgd` must reproduce."""

    def equivalences(self) -> tuple[Equivalence, ...]:
        return (
            Equivalence(PCASGD(delay=0), "equals", DPSGD()),
            Equivalence(PCASGD(delay=0, graph="exponential", theta=0.5), "equals", DPSGD(graph="exponential")),
        )


class PCASGDHooks(StepHooks):
    """Sends the model when a step begins, mixes in the neighbors' before the update, and then sends the update.

    A user's loop may change its weights until it steps, so there the model is sent only then.
    """

    saved = ("_exchange",)

    def __init__(self, strategy: PCASGD, ctx: Context, loop: TrainingLoop) -> None:
        self._theta = strategy.theta
        self._compensation = strategy.compensation
        self._ctx = ctx
        self._loop = loop
        self._flat = FlatModel(loop.model, loop.optimizer)
        sources_by_worker = gossip_graphs.in_neighbors(strategy.graph, ctx.num_workers)
        sources = sources_by_worker[ctx.rank]
        targets = gossip_graphs.out_neighbors(sources_by_worker)[ctx.rank]
        ages = None
        if strategy.delay is not None:
            ages = _staleness_steps_by_rank(ctx, strategy.delay)
        self._exchange = StaleModelExchange(ctx, sources, targets, ages, send_updates=strategy.predicts)
        # The model as the step began, and after averaging. Both are empty between steps.
        self._start_model: list[Tensor] = []
        self._mixed: list[Tensor] = []
        self._exchanges_per_job_step = False
        self._is_exchange_due = True

    def begin_job_step(self, *, has_batch: bool) -> None:
        """Exchange with the step's first batch, or at once if there is none. See `ExchangesPerJobStep`."""
        self._exchanges_per_job_step = True
        self._is_exchange_due = True
        if not has_batch:
            self._loop.optimizer.zero_grad()
            self.before_step()
            self.after_step()

    def before_forward(self) -> None:
        if self._is_exchange_due and not self._start_model:
            self._start_model = self._flat.values()
            self._exchange.start_model_exchange(self._start_model)

    def after_backward(self) -> None:
        # Models are averaged with equal weights, so a worker with more samples scales up its gradient instead.
        weight = self._loop.batch_weight() * self._ctx.num_workers
        if weight != 1:
            for parameter in self._loop.model.parameters():
                if parameter.grad is not None:
                    parameter.grad.mul_(weight)

    @torch.no_grad()
    def before_step(self) -> None:
        """Average the model with the neighboring workers' models, before the optimizer applies the local gradient."""
        if not self._is_exchange_due:
            return
        self.before_forward()  # a user's loop has not called it
        neighbors = self._exchange.receive_neighbor_models()
        fresh_models = [neighbor.model for neighbor in neighbors if neighbor.age == 0]
        mixed = _average_models(self._start_model, fresh_models)  # C
        if self._theta != 0 and any(neighbor.age > 0 for neighbor in neighbors):
            predicted_models = [self._extrapolate_stale_neighbor_model(neighbor) for neighbor in neighbors]
            predicted = _average_models(self._start_model, predicted_models)  # P
            mixed = self._blend_candidate_model_averages(predicted, mixed)
        self._flat.set_parameters(mixed)
        self._mixed = mixed

    def _extrapolate_stale_neighbor_model(self, neighbor: NeighborModel) -> list[Tensor]:
        if neighbor.age == 0 or self._compensation is None:
            return neighbor.model
        predicted = []
        for index, lr in enumerate(self._flat.learning_rates()):
            compensation = self._compensation / lr if lr else 0.0
            weights = neighbor.model[index]
            update = neighbor.parameter_update[index]
            drift = neighbor.local_model_drift[index]
            predicted.append(extrapolate_stale_weights(weights, update, drift, neighbor.age, compensation))
        return predicted

    def _blend_candidate_model_averages(self, predicted: list[Tensor], clipped: list[Tensor]) -> list[Tensor]:
        pairs = zip(predicted, clipped, strict=True)
        if self._theta is not None:
            return [torch.lerp(c, p, self._theta) for p, c in pairs]
        predicted_score = self._alignment_with_negative_gradient(predicted)
        clipped_score = self._alignment_with_negative_gradient(clipped)
        # `torch.where` instead of `if`, so that the host need not wait for the scores.
        use_predicted = predicted_score >= clipped_score
        return [torch.where(use_predicted.to(p.device), p, c) for p, c in pairs]

    def _alignment_with_negative_gradient(self, candidate: list[Tensor]) -> Tensor:
        """Score how well moving to the averaged model `candidate` agrees with this worker's descent direction.

        The score is the negative gradient projected on the unit vector of that move plus the local gradient step.
        """
        dot = torch.zeros((), device=self._ctx.device)
        squared_norm = torch.zeros((), device=self._ctx.device)
        gradients = self._flat.gradients()
        loss_scale = getattr(self._loop.optimizer, "grad_scale", None)  # a fused optimizer has yet to unscale them
        if loss_scale is not None:
            gradients = [gradient / loss_scale for gradient in gradients]
        learning_rates = self._flat.learning_rates()
        for target, current, gradient, lr in zip(candidate, self._start_model, gradients, learning_rates, strict=True):
            direction = target - current - lr * gradient
            dot = dot - (direction * gradient).sum().to(dot)
            squared_norm = squared_norm + direction.square().sum().to(squared_norm)
        return dot / squared_norm.sqrt().clamp(min=1e-30)

    @torch.no_grad()
    def after_step(self) -> None:
        if not self._is_exchange_due:
            return
        self._is_exchange_due = not self._exchanges_per_job_step
        # The update is the optimizer's alone, without the change from averaging.
        update = [flat - mixed for flat, mixed in zip(self._flat.values(), self._mixed, strict=True)]
        self._exchange.start_update_exchange(update)
        self._start_model = []
        self._mixed = []

    def on_weights_loaded(self) -> None:
        self._exchange.drop_earlier_models()

    def wait_for_transfers(self) -> None:
        self._exchange.wait_for_transfers()

    def finish(self) -> None:
        """At the end of training, replace this worker's model with the mean of all workers' models."""
        self._exchange.wait_for_transfers()
        flats = self._flat.values()
        self._exchange.group.average([*flats, *float_buffers(self._loop.model)])
        self._flat.set_parameters(flats)


def _staleness_steps_by_rank(ctx: Context, delay: int) -> list[int]:
    """Return how many steps old each worker's model is when used here: 0 on this machine, otherwise `delay`."""
    nodes = ctx.nodes[: ctx.num_workers]
    if delay and len(set(nodes)) == 1:
        raise StrategyError(
            f"pc_asgd: delay={delay} applies to models from other machines, "
            f"but all {ctx.num_workers} workers are on one machine.\n"
            "  leave out delay, or give 0"
        )
    return [0 if node == nodes[ctx.rank] else delay for node in nodes]


def extrapolate_stale_weights(model: Tensor, update: Tensor, drift: Tensor, age: int, compensation: float) -> Tensor:
    """Estimate a neighbor's current weights from a copy `model` that is `age` steps old.

    The neighbor's last known `update` is repeated `age` times. Its square stands in for the curvature, as in DC-ASGD,
    and corrects for the `drift` of the local model since then.
    """
    return model + age * update - compensation * update.square() * drift


def _average_models(local: list[Tensor], others: Sequence[list[Tensor]]) -> list[Tensor]:
    """Return the unweighted mean of the models, summed in the same order as in D-PSGD."""
    weight = 1 / (len(others) + 1)
    means = []
    for flat, *rest in zip(local, *others, strict=True):
        total = flat.to(at_least_fp32(flat.dtype)) * weight  # a sum in 16 bits would change even equal models
        for other in rest:
            total.add_(other, alpha=weight)
        means.append(total.to(flat.dtype))
    return means
