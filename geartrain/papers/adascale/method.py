"""AdaScale: scales the small-batch learning rate by a gain estimated from the gradient variance."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import Any, Literal

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.optim import Optimizer

from geartrain.comm.exchange_options import AllReduceAlgorithm
from geartrain.comm.gradients.grad_reduce import make_grad_reducer
from geartrain.compare.conformance.claims import Claims, Equivalence
from geartrain.core.gradients.bucket_plan import DEFAULT_BUCKET_SIZE
from geartrain.core.gradients.buckets import bucket_layouts, trainable_parameters
from geartrain.core.hooks import TaskLoop
from geartrain.core.optim.optimizer_step import OptimizerStep
from geartrain.core.options.fields import Count, Positive, Size
from geartrain.core.strategy import Paper, Requirements, Strategy
from geartrain.core.strategy_api import (
    Batches,
    BucketExchange,
    Context,
    GradientSyncHooks,
    StepHooks,
    StepResult,
    StrategyError,
    Task,
    TaskWorker,
    TrainingLoop,
    Worker,
)
from geartrain.core.task.initial_model import take_initial_model
from geartrain.simulator.costs import terms as cost_terms
from geartrain.simulator.costs.model import CostModel
from geartrain.simulator.costs.terms import DEFAULT_COMPUTE, ComputeModel, Cost, OpCost, Placement, Workload
from geartrain.simulator.descriptions import describes
from geartrain.simulator.network.transfer_times import native_collective_cost
from geartrain.simulator.step_cost import sum_traffic_by_rank
from geartrain.strategies.data_parallel.ddp import DDP


@dataclass(frozen=True, kw_only=True)
class AdaScale(Strategy):
    """Synchronous SGD whose learning rate grows with the batch as far as the gradient noise allows.

        S base batches per step, W workers times c micro-batches; g_j the gradient of base batch j, gbar their mean

        sig2 = sum_j |g_j|^2 / (S - 1) - S/(S - 1) |gbar|^2        variance of one base batch's gradient, at least 1e-6
        mu2  = |gbar|^2 - sig2/S                                   squared norm of the true gradient, at least 0
        r    = (avg sig2 + avg mu2) / (avg sig2/S + avg mu2)       the gain, 1 <= r <= S; 1 in the first step
        w   <- w - r lr(floor(tau)) gbar,     tau <- tau + r

        avg: the plain mean of all steps while t < 1/(1 - theta), then avg <- theta avg + (1 - theta) new;
             theta = max(1 - S/1000, 0)

    Differs from the paper: if the scale S is not the number n of base batches, FairScale's formula is used, sig2 =
    (S/n) sum_j |g_j|^2 / (n - 1) - S/(n - 1) |gbar|^2. Base batches of different sizes are weighted by their samples,
    as w_j n |g_j|^2 for a fraction w_j of the batch; the variance then refers to a base batch of mean size. The entire
    model has one gain. FairScale departs from the paper where we do not: it scales the first step too, and by default
    uses bias-corrected moving averages.

    Args:
        num_microbatches: number of gradient accumulation steps c, each on a part of the worker's batch; in your own
            loop, set it with `attach(num_microbatches=...)`.
        accumulation: "mean" if your own loop divides the loss by the number of micro-batches, "sum" if not; then the
            exchanged gradient is divided.
        scale: S, above 0; none: the number of base batches, W c.
        exchange, bucket_size, overlap: as for `ddp`; with overlap, buckets are sent during the last backward.

    Costs, per worker and step, the same as `ddp`, plus an all-reduce of one scalar of at least 4 bytes. The
    squared gradient norm is computed twice.

        steps to the end = T / mean r   for T steps with S = 1

    Use it to keep a learning rate and schedule that were tuned for one worker's micro-batch when you add workers. The
    task's schedule advances by tau, the scale-invariant steps, and training ends when tau reaches `steps`. Without a
    schedule, all `steps` are run. In your own loop, tau is `job.step_hooks.progress`. If gradients hardly differ,
    the gain stays near 1 and more workers do not help. The gain also scales weight decay. It is meant for SGD.

    Example:
        >>> str(AdaScale(num_microbatches=4))
        'adascale:num_microbatches=4'
    """

    name = "adascale"
    summary = "all-reduce, with a learning rate scaled by how much the larger batch really helps"
    paper = Paper(
        title="AdaScale SGD: A User-Friendly Algorithm for Distributed Training",
        authors="Tyler B. Johnson, Pulkit Agrawal, Haijie Gu, Carlos Guestrin",
        year=2020,
        venue="arXiv 2007.05105",
        section="section 3 of the earlier version, which was read in full, and this abstract; `scale` as in FairScale",
    )
    effect = "rescaled"
    needs_dense_gradients = True
    requirements = Requirements(attachable=True, whole_model=True)
    on_resize = "equal"

    num_microbatches: Count = 1
    accumulation: Literal["mean", "sum"] = "mean"
    scale: Positive | None = None
    exchange: AllReduceAlgorithm = "native"
    bucket_size: Size | None = DEFAULT_BUCKET_SIZE
    overlap: bool = True

    @property
    def ddp(self) -> DDP:
        """The synchronous strategy that exchanges the gradients."""
        return DDP(exchange=self.exchange, bucket_size=self.bucket_size, overlap=self.overlap)

    def bind(self, ctx: Context, task: Task) -> Worker:
        return AdaScaleWorker(self, ctx, task)

    def warnings_for_task(self, task: Task) -> tuple[str, ...]:
        if task.build_scheduler(task.build_optimizer(task.build_model(0))) is None:
            return ()
        return ("each update advances the learning rate schedule by AdaScale's gain, so training ends in fewer steps",)

    def attach(self, ctx: Context, loop: TrainingLoop) -> StepHooks:
        return AdaScaleHooks(self, ctx, loop)


@describes(AdaScale)
class AdaScaleCostModel(CostModel):
    """The cost of a step of `adascale`."""

    strategy: AdaScale

    def step_cost(
        self, workload: Workload, placement: Placement, batch: int, compute_model: ComputeModel = DEFAULT_COMPUTE
    ) -> Cost:
        sync_cost = CostModel.of(self.strategy.ddp).step_cost(workload, placement, batch, compute_model)
        if placement.num_workers * self.strategy.num_microbatches == 1:
            return sync_cost
        size = max(workload.element_size, 4)  # The squared norm is summed in at least float32.
        seconds, traffic = native_collective_cost(placement, "all_reduce", size, size)
        return Cost(
            compute=sync_cost.compute + self._squared_norm_time(workload, placement, compute_model),
            exposed_communication=sync_cost.exposed_communication + seconds,
            hidden_communication=sync_cost.hidden_communication,
            sent=sum_traffic_by_rank([sync_cost.sent, traffic]),
            memory=self._peak_memory(workload, placement, batch),
            notes=sync_cost.notes,
        )

    def _peak_memory(self, workload: Workload, placement: Placement, batch: int) -> dict[str, int]:
        """Return a worker's peak memory in bytes, by category.

        In all but the last accumulation step, gradients are allocated in addition to the buckets. Squares are computed
        one bucket at a time.
        """
        strategy = self.strategy
        local_batch_size = max(cost_terms.local_batch_sizes(placement, batch))
        microbatch_size = math.ceil(local_batch_size / strategy.num_microbatches)
        gradient_bytes = workload.gradient_bytes
        bucket_bytes = min(gradient_bytes, strategy.bucket_size or gradient_bytes)
        accumulates = strategy.num_microbatches > 1
        added_bytes = gradient_bytes if accumulates else 0
        return cost_terms.worker_memory(
            workload,
            microbatch_size,
            gradients=cost_terms.gradient_storage(strategy.overlap or accumulates),
            post_backward_temporaries=bucket_bytes,
            added=added_bytes,
        )

    def _squared_norm_time(self, workload: Workload, placement: Placement, compute_model: ComputeModel) -> float:
        """Return the seconds per step that the slowest worker spends computing squared gradient norms.

        AdaScale needs the norm of each micro-batch's gradient and that of their mean.
        """
        numel = (self.strategy.num_microbatches + 1) * workload.num_parameters
        # Each gradient is squared, summed and added to the total. The mean is squared in a few large buckets.
        num_kernels = 3 * self.strategy.num_microbatches * len(workload.parameters)
        nbytes = 3 * numel * workload.element_size
        op_cost = OpCost("squares", flop=2 * numel, nbytes=nbytes, dtype=workload.dtype, num_kernels=num_kernels)
        return cost_terms.slowest_op_time(op_cost, placement, compute_model)


@describes(AdaScale)
class AdaScaleClaims(Claims):
    """The results that `adascale` must reproduce."""

    def equivalences(self) -> tuple[Equivalence, ...]:
        return (
            Equivalence(AdaScale(exchange="ring"), "equals", AdaScale()),
            Equivalence(AdaScale(bucket_size=None, overlap=False), "equals", AdaScale()),
        )


@dataclass
class GainEstimator:
    """Estimates AdaScale's gain (learning rate multiplier) from running averages of gradient statistics.

    Attributes:
        variance: Running average of the gradient variance, sig2.
        square: Running average of the true gradient's squared norm, mu2.
        steps: Number of steps averaged so far.
        value: The gain r of the current step.
        progress: Scale-invariant steps so far, which is the sum of the gains.
    """

    variance: float = 0.0
    square: float = 0.0
    steps: int = 0
    value: float = 1.0
    progress: float = 0.0

    def __post_init__(self) -> None:
        # Not a field, so that it stays out of checkpoints.
        self._unscaled_lrs: list[Any] = []

    def update(self, squares: float, mean_square: float, batches: int, scale: float) -> None:
        """Update the gradient statistics and the gain (learning rate multiplier) from one step's gradient norms.

        Non-finite measurements are ignored, because a gradient scaler skips such a step.

        Args:
            squares: Sum of the squared gradient norms of the step's base batches.
            mean_square: Squared norm of their mean gradient.
            batches: Number of base batches, at least 2.
            scale: The batch scale S.
        """
        if not math.isfinite(squares + mean_square):
            return
        variance = scale / batches * squares / (batches - 1) - scale / (batches - 1) * mean_square
        self.steps += 1
        decay = self._moving_average_decay(scale)
        # Both estimates are differences, which noise can make negative. The positive floor keeps the gain defined.
        self.variance = decay * self.variance + (1 - decay) * max(variance, 1e-6)
        self.square = decay * self.square + (1 - decay) * max(mean_square - variance / scale, 0.0)
        if self.steps > 1:
            self.value = (self.variance + self.square) / (self.variance / scale + self.square)

    def _moving_average_decay(self, scale: float) -> float:
        """Return the decay factor for the moving averages of the gradient's variance and squared norm."""
        theta = max(1 - scale / 1000, 0.0)
        # A decay of 1 - 1/t gives the plain mean of t steps, so the initial zeros do not bias the averages.
        return min(theta, 1 - 1 / self.steps)

    def scale_learning_rates(self, optimizer: Optimizer) -> None:
        """Multiply the learning rates by the gain, before an optimizer step."""
        self._unscaled_lrs = [group["lr"] for group in optimizer.param_groups]
        for group in optimizer.param_groups:
            group["lr"] = group["lr"] * self.value

    def restore_learning_rates(self, optimizer: Optimizer) -> None:
        """Undo AdaScale's learning rate scaling after an optimizer step, and add the gain to `progress`.

        `progress` counts the small-batch steps that the training so far is equivalent to.
        """
        for group, lr in zip(optimizer.param_groups, self._unscaled_lrs, strict=True):
            group["lr"] = lr
        self.progress += self.value


class _SquaredNormTracker:
    """Sums the squared norms of gradients as autograd produces them, before accumulation or exchange."""

    def __init__(self, parameters: Sequence[nn.Parameter]) -> None:
        self._hooks = [parameter.register_hook(self._add) for parameter in parameters]
        first = parameters[0]
        self._sum = torch.zeros((), dtype=torch.promote_types(first.dtype, torch.float32), device=first.device)

    def _add(self, gradient: Tensor) -> None:
        self._sum += gradient.detach().to(self._sum.dtype).square().sum()

    def pop_squared_norm_sum(self, factor: float) -> Tensor:
        """Return `factor` times the sum of squared gradient norms since the last call, and reset the sum."""
        scaled_sum = self._sum * factor
        self._sum.zero_()
        return scaled_sum

    def close(self) -> None:
        for hook in self._hooks:
            hook.remove()


class _AdaScaleGainMeter:
    """Measures AdaScale's learning rate multiplier from gradient norms before and after the all-reduce."""

    def __init__(
        self, strategy: AdaScale, ctx: Context, parameters: Sequence[nn.Parameter], num_microbatches: int
    ) -> None:
        self._ctx = ctx
        self.batches = ctx.num_workers * num_microbatches
        self._scale = strategy.scale or float(self.batches)
        self.gain = GainEstimator()
        if self.batches == 1 and strategy.scale is not None:
            raise StrategyError(
                f"{strategy} needs two gradients per step to estimate their variance; add workers or micro-batches"
            )
        self._tracker: _SquaredNormTracker | None = None
        if self.batches > 1:
            self._tracker = _SquaredNormTracker(parameters)
        self._squared_norm_sum: Tensor | None = None
        self._work: dist.Work | None = None

    def record_squared_grad_norm(self, factor: float) -> None:
        """Record the squared gradient norm of the finished backward pass, scaled by `factor`."""
        if self._tracker is None:
            return
        squared_norm = self._tracker.pop_squared_norm_sum(factor)
        if self._squared_norm_sum is None:
            self._squared_norm_sum = squared_norm
        else:
            self._squared_norm_sum = self._squared_norm_sum + squared_norm

    def rescale(self, factor: float) -> None:
        """Multiply this step's recorded squared gradient norms by `factor`, after micro-batches are reweighted."""
        if self._squared_norm_sum is not None:
            self._squared_norm_sum *= factor

    def start(self) -> None:
        """Start all-reducing the squared norms, after the last backward pass of the step."""
        if self._squared_norm_sum is not None and self._ctx.num_workers > 1:
            self._work = dist.all_reduce(self._squared_norm_sum, group=self._ctx.workers, async_op=True)

    def finish(self, means: Sequence[Tensor]) -> None:
        """Wait for the all-reduce of the squared gradient norms, and update AdaScale's learning rate multiplier.

        `means` holds the gradients averaged over all workers.
        """
        if self._squared_norm_sum is None:
            return
        dtype = self._squared_norm_sum.dtype
        mean_square = torch.stack([mean.to(dtype).square().sum() for mean in means]).sum()
        if self._work is not None:
            self._work.wait()
        if not self._ctx.uses_meta_tensors:
            self.gain.update(self._squared_norm_sum.item(), mean_square.item(), self.batches, self._scale)
        self._squared_norm_sum = None
        self._work = None

    def close(self) -> None:
        if self._tracker is not None:
            self._tracker.close()


class AdaScaleHooks(GradientSyncHooks):
    """Step hooks for AdaScale. They expose the learning-rate `gain`, and `progress` in small-batch steps."""

    def __init__(self, strategy: AdaScale, ctx: Context, loop: TrainingLoop) -> None:
        parameters = trainable_parameters(loop.model)
        self._meter = _AdaScaleGainMeter(strategy, ctx, parameters, loop.num_microbatches)
        layouts = bucket_layouts(parameters, strategy.bucket_size)
        exchange = BucketExchange()
        if ctx.num_workers > 1:
            exchange = make_grad_reducer(ctx, strategy.exchange, overlap=strategy.overlap)
        super().__init__(loop, layouts, exchange, ctx.workers, overlap=strategy.overlap)
        self.consumes_gradients = True  # their norms enter its running averages
        self._loop = loop
        self._num_microbatches = loop.num_microbatches
        self._loss_is_averaged = isinstance(loop, TaskLoop) or strategy.accumulation == "mean"

    @property
    def gain(self) -> float:
        return self._meter.gain.value

    @property
    def progress(self) -> float:
        return self._meter.gain.progress

    def after_microbatch(self, weight: float) -> None:
        """Record the gradient norm of a task's micro-batch, whose loss was multiplied by `weight`."""
        # The tracker has measured weight^2 |g|^2, but the estimate needs n weight |g|^2 for n base batches.
        self._meter.record_squared_grad_norm(self._meter.batches / (weight or 1))

    def on_gradients_rescaled(self, factor: float) -> None:
        self._meter.rescale(factor)

    def on_loss_scale_changed(self, factor: float) -> None:
        self._meter.gain.variance *= factor**2
        self._meter.gain.square *= factor**2

    def after_backward(self) -> None:
        if not isinstance(self._loop, TaskLoop):
            # A user's loop does not report its micro-batches, so their norms are recorded together.
            factor = 1
            if self._loss_is_averaged:  # Each gradient was divided by the number of micro-batches.
                factor = self._num_microbatches**2
            self._meter.record_squared_grad_norm(factor)
        # Start the small all-reduce of the norms before waiting, so that it overlaps with those of the buckets.
        self.start_all()
        self._meter.start()
        self.wait_for_all()
        if not self._loss_is_averaged:
            for flat in self._buckets.flat_buffers:
                flat.div_(self._num_microbatches)
        self._meter.finish(self._buckets.flat_buffers)

    def before_step(self) -> None:
        self._meter.gain.scale_learning_rates(self._loop.optimizer)

    def after_step(self) -> None:
        self._meter.gain.restore_learning_rates(self._loop.optimizer)

    def step_metrics(self) -> Mapping[str, float]:
        return {"gain": self.gain, "progress": self.progress}

    def state_dict(self) -> dict[str, Any]:
        return asdict(self._meter.gain)

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._meter.gain = GainEstimator(**state)

    def close(self) -> None:
        self._meter.close()
        super().close()


class _ManuallyScheduledStep(OptimizerStep):
    """An `OptimizerStep` whose learning rate schedule advances only on request."""

    def advance_lr_schedule(self) -> None:
        """Do nothing. The last update may overshoot the end of the schedule, where `OneCycleLR` would raise."""

    def step_scheduler(self) -> None:
        super().advance_lr_schedule()


class AdaScaleWorker(TaskWorker):
    """Advances the task's learning rate schedule by scale-invariant steps instead of optimizer steps."""

    step_hooks: AdaScaleHooks
    _optimizer: _ManuallyScheduledStep

    def __init__(self, strategy: AdaScale, ctx: Context, task: Task) -> None:
        model = take_initial_model(task, ctx.seed).to(ctx.device)
        optimizer = _ManuallyScheduledStep(task, model)
        super().__init__(
            ctx, task, strategy.attach, num_microbatches=strategy.num_microbatches, model=model, optimizer=optimizer
        )
        self._backward.on_rescale = lambda factor: self.step_hooks.on_gradients_rescaled(float(factor))
        self._backward.after_microbatch = lambda weight: self.step_hooks.after_microbatch(float(weight))
        self._scheduler_steps = 0

    def step(self, batches: Batches) -> StepResult:
        # The schedule catches up before an update rather than after it, so it never advances past its end.
        while self._scheduler_steps < math.floor(self.step_hooks.progress):
            self._optimizer.step_scheduler()
            self._scheduler_steps += 1
        return super().step(batches)

    def has_completed_schedule(self, total_steps: int) -> bool:
        return self._optimizer.scheduler is not None and self.step_hooks.progress >= total_steps

    def state_dict(self) -> dict[str, Any]:
        return {**super().state_dict(), "scheduler_steps": self._scheduler_steps}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        super().load_state_dict(state)
        self._scheduler_steps = state["scheduler_steps"]
