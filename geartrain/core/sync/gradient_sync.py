"""`GradientSyncHooks`, the step hooks that exchange gradients bucket by bucket through a `BucketExchange`."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import cached_property
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from geartrain.common.compute_accounting import repeatable_hook
from geartrain.core.context import Context
from geartrain.core.gradients.buckets import Bucket, BucketLayout, GradientBuckets, bucket_layouts, trainable_parameters
from geartrain.core.hooks import NoOpHooks, StepHooks, TaskLoop, TrainingLoop
from geartrain.core.sync.exchange_timer import ExchangeTimer, GivesHint

if TYPE_CHECKING:
    from geartrain.core.task.definition import Task


class BucketExchange:
    """Base class for reducing flat gradient buckets across workers, in place.

    The base implementation does nothing, which is correct for a single worker.
    """

    def start(self, flat: Tensor) -> None:
        """Start reducing the next bucket. Must not block if it is to overlap with backward."""
        return

    def wait(self) -> None:
        """Block until all started reductions have finished."""
        return

    def gradient_history(self) -> list[Tensor]:
        """Return the tensors that carry earlier gradients into the next exchange. Zeroing them must be harmless."""
        return []

    def state_dict(self) -> dict[str, Any]:
        """Return the state to checkpoint, such as the error feedback of gradient compression.

        "residuals" holds this worker's gradient residuals and "local" its other state, such as its RNG. All other
        entries must be identical on all workers.
        """
        return {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        return

    def close(self) -> None:
        """Stop any background tasks."""
        return


def bucketed_hooks(
    ctx: Context,
    loop: TrainingLoop,
    make_exchange: Callable[[Sequence[BucketLayout]], BucketExchange],
    *,
    bucket_size: int | None,
    overlap: bool,
) -> StepHooks:
    """Return hooks that synchronize gradients bucket by bucket and leave the optimizer step to the loop.

        g <- exchange(weight_i * g_i)

    With one worker, a user's loop is left unchanged. A task still uses buckets, so that its step time equals that of
    several workers minus communication.

    Args:
        make_exchange: Creates the `BucketExchange` for the given bucket layouts.
        bucket_size: Size in bytes at which a bucket is closed, or None for a single bucket.
        overlap: Start each bucket as soon as it is ready, rather than at the end of backward.
    """
    is_single_worker = ctx.num_workers == 1
    if is_single_worker and not isinstance(loop, TaskLoop):
        return NoOpHooks()
    layouts = bucket_layouts(trainable_parameters(loop.model), bucket_size)
    if is_single_worker:
        exchange = BucketExchange()
    else:
        exchange = make_exchange(layouts)
    return GradientSyncHooks(loop, layouts, exchange, ctx.workers, overlap=overlap)


def hint_if_slow(
    strategy: GivesHint, hooks: StepHooks, ctx: Context, model: nn.Module, patience: float, task: Task | None = None
) -> None:
    """Let the first of real workers log the strategy's hint, once it has waited `patience` seconds for gradients."""
    if ctx.rank != 0 or ctx.num_workers == 1 or ctx.control_plane.has_virtual_clock:
        return
    if isinstance(hooks, GradientSyncHooks):
        hooks.timer = ExchangeTimer(ctx, lambda split: strategy.hint(model, split, ctx.num_workers, task), patience)


class GradientSyncHooks(StepHooks):
    """Synchronizes gradients bucket by bucket, during or after the last backward pass of a step.

    Gradients are views into the buckets. If the loop sets them to None, each new gradient is copied in once.

    Args:
        loop: The training loop.
        layouts: Assignment of parameters to buckets.
        exchange: Reduces a bucket across workers. Also available as an attribute.
        workers: Process group used to agree on unused parameters.
        overlap: Start each bucket as soon as it is ready.

    Attributes:
        timer: If the loop sets one, it times the wait for the exchange.
    """

    sums_gradients = True
    timer: ExchangeTimer | None = None

    def __init__(
        self,
        loop: TrainingLoop,
        layouts: Sequence[BucketLayout],
        exchange: BucketExchange,
        workers: dist.ProcessGroup,
        *,
        overlap: bool,
    ) -> None:
        self._get_batch_weight = loop.batch_weight
        self._skip_unused = loop.skip_unused
        self._is_user_loop = not isinstance(loop, TaskLoop)
        self.exchange = exchange
        self.consumes_gradients = bool(exchange.gradient_history())
        self._workers = workers
        self._overlap = overlap
        self._sync_started = False
        self._weight = 1.0
        self.replace_buckets(layouts)

    def replace_buckets(self, layouts: Sequence[BucketLayout]) -> None:
        """Use new buckets from the next backward pass on. `exchange` must not depend on the earlier ones."""
        self._parameters: list[nn.Parameter] = []
        for layout in layouts:
            self._parameters.extend(layout.parameters)
        self._bucket_layouts = layouts
        self._buckets = self._create_buckets(layouts)

    @cached_property
    def _buckets(self) -> GradientBuckets:
        return self._create_buckets(self._bucket_layouts)

    def release_buffers(self) -> None:
        vars(self).pop("_buckets", None)

    def _create_buckets(self, layouts: Sequence[BucketLayout]) -> GradientBuckets:
        # The buckets need no autograd hooks of their own, because the loop calls `on_grad_ready`.
        return GradientBuckets(layouts, self._start_bucket, overlap=False)

    @property
    def needs_grad_hooks(self) -> bool:
        return self._overlap

    def signal_nonfinite_loss(self, parameter: nn.Parameter, value: Tensor) -> None:
        self._buckets.signal_nonfinite_loss(parameter, value)

    @repeatable_hook
    def on_grad_ready(self, parameter: nn.Parameter, *, last: bool) -> None:
        if not self._overlap:
            return
        self._buckets.move_grad_to_bucket(parameter)
        if last:
            if not self._sync_started:
                self._begin_sync()
            self._buckets.mark_grad_ready(parameter)

    def after_backward(self) -> None:
        self.start_all()
        self.wait_for_all()

    def start_all(self) -> None:
        """Start reducing all buckets that have not been started yet."""
        if not self._sync_started:
            self._begin_sync()
        self._buckets.flush()
        if self._skip_unused:
            self._buckets.clear_globally_unused(self._workers)

    def wait_for_all(self) -> None:
        """Block until all gradients are synchronized."""
        self._timed_wait(self.exchange.wait)
        self._sync_started = False
        if self._is_user_loop:  # a task removes overflows before the exchange
            self._clear_history_after_overflow()

    def _timed_wait(self, wait: Callable[[], None]) -> None:
        if self.timer is None:
            wait()
        else:
            self.timer.time_wait(wait)

    def _clear_history_after_overflow(self) -> None:
        # A gradient scaler skips this step. If a residual kept the infinity, it would skip all later ones too.
        history = self.exchange.gradient_history()
        if not history:
            return
        is_finite = torch.stack([flat.isfinite().all() for flat in self._buckets.flat_buffers]).all()
        for tensor in history:
            tensor.masked_fill_(~is_finite, 0)  # unlike an `if`, it does not wait for the device

    def on_loss_scale_changed(self, factor: float) -> None:
        for tensor in self.exchange.gradient_history():
            tensor.mul_(factor)

    def _begin_sync(self) -> None:
        self._sync_started = True
        self._weight = self._get_batch_weight()
        self._buckets.reset_pending()

    def _start_bucket(self, bucket: Bucket) -> None:
        # Weighting before the exchange turns its sum into the mean over the global batch.
        if self._weight != 1:
            bucket.flat.mul_(self._weight)
        self.exchange.start(bucket.flat)

    def state_dict(self) -> dict[str, Any]:
        return {**self.exchange.state_dict(), **super().state_dict()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        super().load_state_dict(state)
        self.exchange.load_state_dict(state)

    def close(self) -> None:
        self.exchange.close()
