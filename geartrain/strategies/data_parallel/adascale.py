"""AdaScale: the learning rate of one small batch, times a gain that is measured while training on many."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import Any, Literal

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.optim import Optimizer

from geartrain.distributed import cost_terms
from geartrain.distributed.cost_terms import ROOFLINE, ComputeModel, Cost, Placement, Work, Workload
from geartrain.distributed.exchange.grad_reduce import gradient_sum
from geartrain.perf.comm.on_topology import native_collective
from geartrain.strategies import papers
from geartrain.strategies.data_parallel.synchronous import Exchange, Synchronous
from geartrain.training.authoring import (
    Attachment,
    BucketExchange,
    Context,
    Count,
    Equivalence,
    GradientAttachment,
    Loop,
    Needs,
    Positive,
    Size,
    Strategy,
    StrategyError,
    Task,
    TaskWorker,
    Worker,
)
from geartrain.training.core.buckets import bucket_layouts, trainable


@dataclass(frozen=True, kw_only=True)
class AdaScale(Strategy):
    """Synchronous SGD whose learning rate grows with the batch by as much as the noise of the gradients allows.

        S base batches a step, W workers times c passes; g_j the gradient of base batch j, gbar their mean

        sig2 = sum_j |g_j|^2 / (S - 1) - S/(S - 1) |gbar|^2        variance of one base batch's gradient, at least 1e-6
        mu2  = |gbar|^2 - sig2/S                                   square of the true gradient's length, at least 0
        r    = (avg sig2 + avg mu2) / (avg sig2/S + avg mu2)       the gain, 1 <= r <= S; 1 in the first step
        w   <- w - r lr(floor(tau)) gbar,     tau <- tau + r

        avg: the plain mean of all steps while t < 1/(1 - theta), then avg <- theta avg + (1 - theta) new;
             theta = max(1 - S/1000, 0)

    Differs from the paper: a scale S that is not the number n of base batches is that of a public implementation, sig2
    = (S/n) sum_j |g_j|^2 / (n - 1) - S/(n - 1) |gbar|^2. Base batches of different sizes count by their samples, as
    w_j n |g_j|^2 with a share w_j of the batch; the variance is then that of one of mean size. One gain for the model.

    Args:
        accumulate: number of passes c of each worker per step, each on its own part of the worker's share; in your own
            loop, `attach(accumulate=...)` sets it.
        accumulation: "mean" if your own loop divides the loss by the number of passes, "sum" if not; then the exchanged
            gradient is divided.
        scale: S, above 0; none: the number of base batches, W c.
        exchange, bucket_size, overlap: as for `synchronous`; with overlap buckets travel during the last pass.

    Costs, per worker and step, what `synchronous` costs, and one all-reduce of a number of at least 4 bytes. The
    squares of all gradients are added up twice.

        steps to the end = T / mean r   for T steps with S = 1

    Use it to keep the learning rate of a small batch with more workers, without a new search, or if their number
    changes. If gradients hardly differ, the gain stays near 1, and more workers do not help. A schedule counts tau, not
    steps: `attached(optimizer).progress`, and "progress" in each step's record. Weight decay is multiplied by the gain
    too, because SGD adds it after the gain. The authors did not test it with Adam.

    Example:
        >>> str(AdaScale(num_microbatches=4))
        'adascale:num_microbatches=4'
    """

    name = "adascale"
    paper = papers.ADASCALE
    effect = "rescaled"
    needs = Needs(lanes=True, attachable=True)
    on_resize = "equal"

    num_microbatches: Count = 1
    accumulation: Literal["mean", "sum"] = "mean"
    scale: Positive | None = None
    exchange: Exchange = "native"
    bucket_size: Size | None = 25 * 2**20
    overlap: bool = True

    @property
    def synchronous(self) -> Synchronous:
        """What exchanges the gradients."""
        return Synchronous(exchange=self.exchange, bucket_size=self.bucket_size, overlap=self.overlap)

    def bind(self, ctx: Context, task: Task) -> Worker:
        return TaskWorker(ctx, task, self.attach, passes=self.num_microbatches)

    def attach(self, ctx: Context, loop: Loop) -> Attachment:
        return _AdaScale(self, ctx, loop)

    def equivalences(self) -> tuple[Equivalence, ...]:
        return (
            Equivalence(AdaScale(exchange="ring"), "equals", AdaScale()),
            Equivalence(AdaScale(bucket_size=None, overlap=False), "equals", AdaScale()),
        )

    def cost(self, workload: Workload, place: Placement, batch: int, model: ComputeModel = ROOFLINE) -> Cost:
        plain = self.synchronous.cost(workload, place, batch, model)
        if place.num_workers * self.num_microbatches == 1:
            return plain
        size = max(workload.element_size, 4)
        seconds, traffic = native_collective(place, "all_reduce", size, size)
        return Cost(
            compute=plain.compute + self._squares_time(workload, place, model),
            exposed_communication=plain.exposed_communication + seconds,
            hidden_communication=plain.hidden_communication,
            sent=tuple(before + more for before, more in zip(plain.sent, traffic, strict=True)),
            memory=self._memory(workload, place, batch),
            notes=plain.notes,
        )

    def _memory(self, workload: Workload, place: Placement, batch: int) -> dict[str, int]:
        """In all passes but the last gradients are made beside the buckets; squares are made of a bucket at a time."""
        samples = -(-max(cost_terms.shares(place, batch)) // self.num_microbatches)
        size = workload.gradient_bytes
        squares = min(size, self.bucket_size or size)
        return cost_terms.worker_memory(
            workload,
            samples,
            gradients="kept" if self.overlap or self.num_microbatches > 1 else "moved",
            afterwards=squares,
            added=size if self.num_microbatches > 1 else 0,
        )

    def _squares_time(self, workload: Workload, place: Placement, model: ComputeModel) -> float:
        """Seconds in which the slowest worker adds up squares: in each pass, and of the mean."""
        sums = self.num_microbatches + 1
        numel, tensors = sums * workload.num_parameters, sums * len(workload.parameters)
        work = Work("squares", 2 * numel, numel * workload.element_size, workload.dtype, tensors)
        return cost_terms.slowest_time(work, place, model)


@dataclass
class Gain:
    """The running averages, the gain that follows from them, and how far training is.

    Attributes:
        variance, square: averages of sig2 and mu2.
        steps: of which they are averages.
        value: the gain r of the step that is being taken.
        progress: tau, in steps of one base batch, before that step.
    """

    variance: float = 0.0
    square: float = 0.0
    steps: int = 0
    value: float = 1.0
    progress: float = 0.0

    def __post_init__(self) -> None:
        self._rates: list[Any] = []

    def feed(self, squares: float, mean_square: float, batches: int, scale: float) -> None:
        """Take what a step has measured; nothing where it is not finite, as a gradient scaler leaves out such a step.

        Args:
            squares: sum over its base batches of the squared length of the gradient.
            mean_square: squared length of their mean.
            batches: how many they are, at least 2.
            scale: S.
        """
        if not math.isfinite(squares + mean_square):
            return
        variance = scale / batches * squares / (batches - 1) - scale / (batches - 1) * mean_square
        self.steps += 1
        keep = self._keep(scale)
        self.variance = keep * self.variance + (1 - keep) * max(variance, 1e-6)
        self.square = keep * self.square + (1 - keep) * max(mean_square - variance / scale, 0.0)
        if self.steps > 1:
            self.value = (self.variance + self.square) / (self.variance / scale + self.square)

    def _keep(self, scale: float) -> float:
        """The share of the average that stays."""
        theta = max(1 - scale / 1000, 0.0)
        return min(theta, 1 - 1 / self.steps)

    def raise_rates(self, optimizer: Optimizer) -> None:
        """Before a step: multiply the learning rates by the gain."""
        self._rates = [group["lr"] for group in optimizer.param_groups]
        for group in optimizer.param_groups:
            group["lr"] = group["lr"] * self.value

    def restore_rates(self, optimizer: Optimizer) -> None:
        """After the step."""
        for group, rate in zip(optimizer.param_groups, self._rates, strict=True):
            group["lr"] = rate
        self.progress += self.value


class _Squares:
    """The squared length of each gradient that autograd makes, before anything is added to it or exchanged."""

    def __init__(self, parameters: Sequence[nn.Parameter]) -> None:
        self._hooks = [parameter.register_hook(self._add) for parameter in parameters]
        first = parameters[0]
        self._sum = torch.zeros((), dtype=torch.promote_types(first.dtype, torch.float32), device=first.device)

    def _add(self, gradient: Tensor) -> None:
        self._sum += gradient.detach().to(self._sum.dtype).square().sum()

    def take(self, factor: float) -> Tensor:
        """What has come since the last time, times a factor."""
        taken = self._sum * factor
        self._sum.zero_()
        return taken

    def close(self) -> None:
        for hook in self._hooks:
            hook.remove()


class _Meter:
    """Measures the gain on one worker: squares before the exchange, added up over the workers, and of the mean."""

    def __init__(self, strategy: AdaScale, ctx: Context, parameters: Sequence[nn.Parameter], passes: int) -> None:
        self._ctx, self.batches = ctx, ctx.num_workers * passes
        self._scale = strategy.scale or float(self.batches)
        self.gain = Gain()
        if self.batches == 1 and strategy.scale is not None:
            raise StrategyError(
                f"{strategy} cannot measure the variance of one base batch a step; take several workers or passes"
            )
        self._squares = _Squares(parameters) if self.batches > 1 else None
        self._total: Tensor | None = None
        self._work: dist.Work | None = None

    def backward_ended(self, factor: float) -> None:
        """A pass is over, whose gradients have to be multiplied by the root of `factor`."""
        if self._squares:
            squares = self._squares.take(factor)
            self._total = squares if self._total is None else self._total + squares

    def start(self) -> None:
        """The last pass is over: tell the other workers."""
        if self._total is not None and self._ctx.num_workers > 1:
            self._work = dist.all_reduce(self._total, group=self._ctx.workers, async_op=True)

    def finish(self, means: Sequence[Tensor]) -> None:
        """The gradients are exchanged: set the gain of this step."""
        if self._total is None:
            return
        square = torch.stack([mean.to(self._total.dtype).square().sum() for mean in means]).sum()
        if self._work is not None:
            self._work.wait()
        if not self._ctx.meta:
            self.gain.feed(self._total.item(), square.item(), self.batches, self._scale)
        self._total = self._work = None

    def close(self) -> None:
        if self._squares:
            self._squares.close()


class _AdaScale(GradientAttachment):
    """Attributes: gain, of the last step; progress, tau."""

    def __init__(self, strategy: AdaScale, ctx: Context, loop: Loop) -> None:
        parameters = trainable(loop.model)
        self._meter = _Meter(strategy, ctx, parameters, loop.accumulate)
        layouts = bucket_layouts(parameters, strategy.bucket_size)
        exchange = (
            gradient_sum(ctx, strategy.exchange, overlap=strategy.overlap) if ctx.num_workers > 1 else BucketExchange()
        )
        super().__init__(loop, layouts, exchange, ctx.workers, overlap=strategy.overlap)
        self._loop, self._passes = loop, loop.accumulate
        self._divided = loop.of_task or strategy.accumulation == "mean"

    @property
    def gain(self) -> float:
        return self._meter.gain.value

    @property
    def progress(self) -> float:
        return self._meter.gain.progress

    def pass_ended(self, weight: float) -> None:
        self._meter.backward_ended(self._meter.batches / weight)  # the gradient at hand is w_j g_j

    def gradients_ready(self) -> None:
        if not self._loop.of_task:
            self._meter.backward_ended(self._passes**2 if self._divided else 1)
        self.start_all()
        self._meter.start()
        self.wait_for_all()
        if not self._divided:
            for flat in self._buckets.flats:
                flat.div_(self._passes)
        self._meter.finish(self._buckets.flats)

    def before_step(self) -> None:
        self._meter.gain.raise_rates(self._loop.optimizer)

    def after_step(self) -> None:
        self._meter.gain.restore_rates(self._loop.optimizer)

    def record(self) -> Mapping[str, float]:
        return {"gain": self.gain, "progress": self.progress}

    def state_dict(self) -> dict[str, Any]:
        return asdict(self._meter.gain)

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._meter.gain = Gain(**state)

    def close(self) -> None:
        self._meter.close()
        super().close()
