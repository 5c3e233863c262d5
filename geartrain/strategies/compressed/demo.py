"""DeMo: each worker keeps its own momentum, and shares only the strongest frequencies of it."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from geartrain.checkpoint.resharding import reshard_exchange_state
from geartrain.comm.codecs.base import at_least_fp32, nan_if_nonfinite, pack_bytes, unpack_bytes
from geartrain.comm.codecs.dct import DCTTopK
from geartrain.common.compute_accounting import cache_op_costs
from geartrain.common.torch_compat import all_gather_single, mark_optimizer_stepped
from geartrain.core.gradients.buckets import trainable_parameters
from geartrain.core.hooks import TaskLoop
from geartrain.core.optim.optimizer_wrapper import unwrap_optimizer
from geartrain.core.options.fields import AccumulationOptions, Count, Momentum, Positive
from geartrain.core.strategy import Paper, Requirements, Strategy
from geartrain.core.strategy_api import Context, StepHooks, Task, TrainingLoop

_ADAM_LR = 0.001  # PyTorch's default


@dataclass(frozen=True, kw_only=True)
class DeMo(AccumulationOptions, Strategy):
    """Sends the largest frequency components of each worker's momentum, and steps by the sign of their mean.

        m_i <- decay * m_i + lr * p_i * g_i
        q_i =  the top_k largest DCT coefficients of each chunk of m_i
        m_i <- m_i - inverse DCT of q_i                  the rest stays for later steps
        q   =  mean of q_j over the workers j that sent the coefficient          one all-gather
        w   <- (1 - lr * weight_decay) * w - lr * sign(inverse DCT of q)

    Here g_i is the gradient of worker i, clipped by its own norm if the task clips, and p_i its fraction of the
    samples. This rule replaces the optimizer, from which it takes only the scheduled lr and the weight decay.

    Differs from the paper: a tensor of more than two dimensions is treated as a matrix with its first dimension as
    rows; the momentum has at least 32 bits; an index takes two bytes instead of eight.

    Args:
        top_k: coefficients that are sent of each chunk.
        chunk_size: longest side of a chunk. Each side is the largest divisor of the tensor's side up to this, so a
            side without such divisors is compressed less.
        decay: factor of the momentum in each step, 0 or more and below 1.
        lr_factor: multiplier of the optimizer's learning rate. Values that suit Adam suit DeMo, but those of SGD are
            far too large. none: 1, or for SGD the factor that lowers its `lr` to 0.001.

    Costs, per worker and step: (W - 1) P bytes in W - 1 messages, where P is 6 top_k bytes per chunk, or 1.2 % of a
    float32 matrix with the defaults. The all-gather is not overlapped. Three transforms of the model take about
    12 chunk_size FLOPs per weight. Memory: the momentum, two temporary copies of the model, and no optimizer state.

        T = t_c + t_codec + (W - 1) alpha + (W - 1) P/B

    Here W is the number of workers, alpha the latency of a message, and B the link bandwidth.

    Use it with few workers on links with little bandwidth but low latency: its traffic grows with W. Unlike with local
    steps, all workers always have the same weights.

    Example:
        >>> str(DeMo(top_k=8))
        'demo:top_k=8'
    """

    name = "demo"
    summary = "sends the strongest frequencies of each worker's momentum; sign descent replaces the optimizer"
    paper = Paper(
        title="DeMo: Decoupled Momentum Optimization",
        authors="Bowen Peng, Jeffrey Quesnelle, Diederik P. Kingma",
        year=2024,
        venue="arXiv 2411.19870",
        section="the authors' code, which has these defaults",
    )
    effect = "lossy"
    requirements = Requirements(attachable=True, whole_model=True)
    needs_dense_gradients = True
    on_resize = "own"

    top_k: Count = 32
    chunk_size: Count = 64
    decay: Momentum = 0.999
    lr_factor: Positive | None = None

    def attach(self, ctx: Context, loop: TrainingLoop) -> StepHooks:
        return DeMoHooks(self, ctx, loop)

    def lr_factor_for(self, optimizer: Optimizer) -> float:
        """Return `lr_factor`, or its default for `optimizer`. It ignores schedules and `lr_scale`."""
        if self.lr_factor is not None:
            return self.lr_factor
        if not isinstance(optimizer, torch.optim.SGD):
            return 1.0
        return _ADAM_LR / max(float(optimizer.defaults["lr"]), _ADAM_LR)

    def warnings_for_task(self, task: Task) -> tuple[str, ...]:
        optimizer = task.build_optimizer(task.build_model(0))
        if not isinstance(optimizer, torch.optim.SGD) or self.lr_factor is not None:
            return ()
        lr = float(optimizer.param_groups[0]["lr"])
        return (
            f"each step moves every weight by the full learning rate, and {lr:g} was chosen for SGD; "
            f"using lr_factor={self.lr_factor_for(optimizer):.2g}",
        )

    def reshard_state(self, states: Sequence[dict[str, Any]], rank: int, num_workers: int) -> dict[str, Any]:
        """Redistribute the unsent momentum over the new set of workers."""
        return reshard_exchange_state(states, rank, num_workers)


class DecoupledMomentum:
    """The computation of one worker, without the communication."""

    def __init__(self, strategy: DeMo, parameters: Sequence[Tensor]) -> None:
        self._parameters = parameters
        self._decay = strategy.decay
        # In 16 bits, a decay of 0.999 would be rounded away.
        dtype = at_least_fp32(parameters[0].dtype)
        shapes = [tuple(parameter.shape) for parameter in parameters]
        self.codec = DCTTopK(shapes, strategy.top_k, strategy.chunk_size, dtype, parameters[0].device)
        self.momenta = [parameter.new_zeros(parameter.shape, dtype=dtype) for parameter in parameters]

    def accumulate(self, learning_rates: Sequence[float], weight: float) -> None:
        for parameter, momentum, lr in zip(self._parameters, self.momenta, learning_rates, strict=True):
            momentum.mul_(self._decay)
            if parameter.grad is not None:
                momentum.add_(parameter.grad, alpha=lr * weight)

    def extract(self) -> tuple[Tensor, Tensor]:
        return self.codec.extract(self.momenta)

    def update(self, totals: Tensor, learning_rates: Sequence[float], weight_decays: Sequence[float]) -> None:
        # The sign of NaN is 0, which would hide a failure. Adding it to all weights stops all workers in this step.
        failure = nan_if_nonfinite(totals[0]).squeeze()
        rows = zip(self._parameters, self.codec.mean_coefficients(totals), learning_rates, weight_decays, strict=True)
        for parameter, (dct, coefficients), lr, weight_decay in rows:
            direction = dct.invert(coefficients).sign_().add_(failure)
            parameter.mul_(1 - lr * weight_decay).sub_(direction, alpha=lr)


class DeMoHooks(StepHooks):
    """Replaces the optimizer's step. The exchange comes there, and not after backward, so that it follows clipping."""

    owns_step = True
    saved = ("_residuals",)

    def __init__(self, strategy: DeMo, ctx: Context, loop: TrainingLoop) -> None:
        self._ctx = ctx
        self._loop = loop
        self._lr_factor = strategy.lr_factor_for(unwrap_optimizer(loop.optimizer))
        self._parameters = [parameter for parameter in trainable_parameters(loop.model) if parameter.numel()]
        self._momentum = DecoupledMomentum(strategy, self._parameters)
        self._residuals = self._momentum.momenta
        self._weight = 1.0
        self._loss: Tensor | None = None

    def observe(self, loss: Tensor) -> None:
        self._loss = loss.detach()

    def after_backward(self) -> None:
        self._weight = self._loop.batch_weight()

    @torch.no_grad()
    def step(self, optimizer_step: Callable[[], Any]) -> None:
        ctx = self._ctx
        if isinstance(self._loop, TaskLoop):
            self._loop.clip_gradients()
        mark_optimizer_stepped(unwrap_optimizer(self._loop.optimizer))  # or a scheduler would warn
        learning_rates, weight_decays = self._hyperparameters()

        with ctx.trace.span("compress"):
            self._momentum.accumulate(learning_rates, self._weight)
            with cache_op_costs(self, "extract"):
                values, indices = self._momentum.extract()
            if self._loss is not None:
                values[:1].add_(nan_if_nonfinite(self._loss))  # tells the others, even if the gradients are finite
            payload = pack_bytes([values, indices])
        gathered = payload
        if ctx.num_workers > 1:
            gathered = payload.new_empty(ctx.num_workers * payload.numel())
            all_gather_single(gathered, payload, group=ctx.workers)
        with ctx.trace.span("decompress"), cache_op_costs(self, "update"):
            totals = self._momentum.codec.new_totals()
            for received in gathered.chunk(ctx.num_workers):  # in rank order, so that all get the same bits
                self._momentum.codec.add(totals, *unpack_bytes(received, [values, indices]))
            self._momentum.update(totals, learning_rates, weight_decays)

    def _hyperparameters(self) -> tuple[list[float], list[float]]:
        """Return each parameter's learning rate and weight decay. One that is not being trained has zeros."""
        groups = {parameter: group for group in self._loop.optimizer.param_groups for parameter in group["params"]}
        learning_rates = []
        weight_decays = []
        for parameter in self._parameters:
            group = groups.get(parameter, {}) if parameter.requires_grad else {}
            learning_rates.append(self._lr_factor * float(group.get("lr", 0.0)))
            weight_decays.append(float(group.get("weight_decay", 0.0)))
        return learning_rates, weight_decays
