"""The step hooks of `ddp:delay=1`, which hide the exchange behind the next step without using stale gradients.

All workers keep the same weights w and optimizer state, which only ever see mean gradients. In step t, on worker i:

    y_i    <- w after a provisional step with g_i(t-1)       the mean of g(t-1) is still on the link
    g_i(t) <- the gradient at y_i; start to exchange it
    w      <- the real step with the mean of g(t-1)          with the learning rate of step t-1

The mean of the y_i is close to the weights of exact training. A step after `expect_pause` also waits for its own mean.
Nothing is then in flight, and the state is that of `ddp` without a delay.

Two buffers of the size of the gradients take turns. One is being exchanged. The spare one holds g_i(t-1) until the
provisional step, and then w until the end of backward.

Source: weight prediction in Chen and others, 2022 (SAPipe, NeurIPS) and in Nabli and others, 2024 (ACCO, arXiv
2406.02613). Both are recalled.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.optim import Optimizer

from geartrain.comm.codecs.base import BucketSpec
from geartrain.comm.collectives.groups import new_worker_group
from geartrain.comm.exchange.parts import ExchangeParts
from geartrain.comm.exchange.reducer import bucket_specs
from geartrain.comm.gradients.bucket_reducer import ExchangeState, create_reducer, plan_offloading
from geartrain.comm.gradients.model_buffer import ModelBuffer
from geartrain.comm.gradients.unused import drop_unused_gradients
from geartrain.common.errors import StrategyError
from geartrain.common.torch_compat import scale_tensors_in_place
from geartrain.common.torch_compat.optimizer_steps import preserved_versions, step_without_hooks, tensor_norms
from geartrain.core.context import Context
from geartrain.core.gradients.backward import match_parameter_strides, optimizer_parameters, step_optimizer
from geartrain.core.gradients.buckets import BucketLayout, bucket_layouts, clear_unused_gradients, trainable_parameters
from geartrain.core.gradients.finite import is_finite
from geartrain.core.hooks import StepHooks, TaskLoop, TrainingLoop, WorkerGroups
from geartrain.core.membership import Members
from geartrain.core.optim.provisional_step import (
    GroupOptions,
    allows_partial_steps,
    earlier_options,
    group_options,
    step_provisionally,
)

_STATE_KEY = "look_ahead"


@dataclass(frozen=True)
class Clip:
    """A call with which a user's loop has clipped its gradients.

    Attributes:
        indices: Of the clipped parameters, among the trainable ones.
        norm_type: None if each value was clipped.
    """

    indices: list[int]
    limit: float
    norm_type: str | None


@dataclass(eq=False, kw_only=True)
class StepSettings:
    """What is needed to apply the gradients of a step later.

    Attributes:
        loss_scale: The factor in this worker's gradients. Their mean has none.
        unused: The indices of the parameters that had no gradient on this worker, or all if it had no weight.
        options: Those of each optimizer. Empty until it has stepped.
        clips: In a user's loop. A task clips by itself.
        is_skipped: Whether all workers leave out its update, as after a float16 overflow. On a fixed cluster, a user's
            scaler finds that out by itself.
    """

    loss_scale: float
    unused: list[int]
    options: list[GroupOptions]
    clips: list[Clip] = field(default_factory=list)
    is_skipped: bool = False


class _Spare(enum.Enum):
    """What the spare buffer holds. The model has the provisional weights while it holds the shared ones."""

    NOTHING = "nothing"
    OWN_GRADIENTS = "own gradients"
    SHARED_WEIGHTS = "shared weights"
    PROVISIONAL_WEIGHTS = "provisional weights"


class LookAheadHooks(StepHooks):
    """Computes gradients at provisional weights while the previous ones are exchanged; see `LooksAhead`.

    In a task, these hooks do everything. A user's loop takes the real steps itself, with the mean that it finds in
    `.grad`, and `LookAheadLoop` connects it.

    Args:
        bucket_size: See `DDP`.
        may_offload: Whether a large model keeps both buffers in host memory.
        early_steps: The number of first steps that wait for their own mean.

    Attributes:
        parameters: The trainable ones.
        optimizers: The optimizers to step.
        current: The step between the end of its backward pass and the end of its update. Otherwise None.
        due: The step whose mean is in `.grad` during that time. None if that mean must not be applied.
        gradient_scale: The loss scale in that mean, which a user's loop may have removed since.
        is_blocking: Whether every step waits for its own mean.
        is_updating: Whether these hooks are clipping gradients or stepping an optimizer right now.
        is_half_updated: Whether an error has interrupted one of their real steps, or the handing over of a mean.

    Raises:
        StrategyError: If the loop has `skip_unused`, and the codec does not show unused parameters.
    """

    consumes_gradients = True
    _exchanged: ModelBuffer  # both are empty until `_allocate_buffers`
    _spare: ModelBuffer

    def __init__(
        self,
        parts: ExchangeParts,
        ctx: Context,
        loop: TrainingLoop,
        *,
        bucket_size: int | None,
        may_offload: bool,
        early_steps: int,
    ) -> None:
        if loop.skip_unused and not parts.marks_unused:
            raise StrategyError(
                "with a delay, this codec gives parameters that no rank used a gradient of zero; leave out skip_unused"
            )
        self._parts = parts
        self._loop = loop
        self.parameters = trainable_parameters(loop.model)
        self.optimizers: Sequence[Optimizer] = [loop.optimizer]
        self.current: StepSettings | None = None
        self.due: StepSettings | None = None
        self.gradient_scale = 1.0
        self.is_blocking = False
        self.is_updating = False
        self.is_half_updated = False

        layouts = bucket_layouts(self.parameters, bucket_size)
        self._layouts, bucket_numel = plan_offloading(layouts, bucket_size, may_offload=may_offload)
        self._reducer = create_reducer(parts, ctx, self._bucket_specs(), bucket_numel, background=True)
        self._exchange_state = ExchangeState(self._reducer, None, is_saved=not parts.is_lossless)

        self._is_large = bucket_numel is not None
        self._free_buffers()
        self._spare_content = _Spare.NOTHING
        self._in_flight: StepSettings | None = None  # the step whose mean `_exchanged` will hold
        self._expects_pause = False
        self._early_steps = early_steps  # those that remain
        self._connect(ctx)

    def _bucket_specs(self) -> list[BucketSpec]:
        return bucket_specs(self._layouts)

    def _connect(self, ctx: Context) -> None:
        """Prepare the exchanges with the other workers."""
        # On a group of their own, so that the loop's collectives do not queue behind the gradients in flight.
        group = ctx.workers if self._parts.exchange.uses_server else new_worker_group(ctx)
        self._members = Members(group=group, nodes=ctx.nodes[: ctx.num_workers])
        self._allocate_buffers()

    def _allocate_buffers(self) -> None:
        if not self._exchanged.flats:
            is_on_host = self._offloads_buffers()
            self._exchanged = ModelBuffer(self._layouts, is_on_host=is_on_host)
            self._spare = ModelBuffer(self._layouts, is_on_host=is_on_host)

    def _offloads_buffers(self) -> bool:
        return self._is_large

    def _free_buffers(self) -> None:
        self._exchanged = ModelBuffer([], is_on_host=False)
        self._spare = self._exchanged

    @property
    def look_ahead(self) -> LookAheadHooks:
        return self

    @property
    def has_pending_mean(self) -> bool:
        """See `LooksAhead`."""
        return self._in_flight is not None

    @property
    def in_flight(self) -> StepSettings | None:
        """The step whose mean has not been applied or handed to the loop."""
        return self._in_flight

    def gradient_group(self, ctx: WorkerGroups) -> dist.ProcessGroup | None:
        if self._parts.aggregator is not None:  # It needs each worker's own mean.
            return None
        if self._parts.exchange.uses_server:
            return ctx.group(range(ctx.num_workers))
        return ctx.workers

    # --- provisional weights ---

    def before_forward(self) -> None:
        self.use_provisional_weights()

    def use_provisional_weights(self) -> None:
        """Give the model the weights for the next gradients. This does nothing before the last step has ended."""
        if self.current is not None:
            return
        if self._spare_content is _Spare.OWN_GRADIENTS:
            self._take_provisional_step()
        elif self._spare_content is _Spare.PROVISIONAL_WEIGHTS:
            self._spare.swap_with_weights()
            self._spare_content = _Spare.SHARED_WEIGHTS

    def use_shared_weights(self) -> None:
        """Give the model the weights that all workers have, until `use_provisional_weights`."""
        if self._spare_content is _Spare.SHARED_WEIGHTS:
            self._spare.swap_with_weights()
            self._spare_content = _Spare.PROVISIONAL_WEIGHTS

    def _forget_provisional_weights(self) -> None:
        if self._spare_content is _Spare.SHARED_WEIGHTS:
            self._spare.copy_to_weights(self.parameters)
        self._spare_content = _Spare.NOTHING

    def _take_provisional_step(self) -> None:
        step = self._in_flight
        assert step is not None, "the spare buffer has its gradients"
        self._spare_content = _Spare.NOTHING
        with self._updating_with(self._spare, step), preserved_versions(self.parameters):
            if not self._prepare_gradients(step, step.loss_scale):
                return
            gradients = {parameter: parameter.grad for parameter in self.parameters}
            self._clear_gradients()
            # Bucket by bucket, so that only a part of the weights and of the optimizer's state exists twice.
            buckets = [layout.parameters for layout in self._layouts]
            if not all(allows_partial_steps(optimizer) for optimizer in self.optimizers):
                buckets = [tuple(self.parameters)]
            stored: list[nn.Parameter] = []
            try:
                for bucket in buckets:
                    for parameter in bucket:
                        parameter.grad = gradients.pop(parameter)
                    self._step_bucket_provisionally(bucket, stored)
            except BaseException:  # such as a lack of memory, after which the loop saves or tries again
                self._spare.copy_to_weights(stored)
                raise
            self._spare_content = _Spare.SHARED_WEIGHTS

    def _step_bucket_provisionally(self, bucket: Sequence[nn.Parameter], stored: list[nn.Parameter]) -> None:
        """Even after an error, move the bucket's shared weights to the spare buffer, and add it to `stored`."""
        shared_weights = [parameter.detach().clone() for parameter in bucket]
        try:
            for optimizer in self.optimizers:
                step_provisionally(optimizer, self._loop.model, set(bucket))
        finally:
            for parameter, weights in zip(bucket, shared_weights, strict=True):
                parameter.grad = None
                self._spare.store(parameter, weights)
                stored.append(parameter)

    # --- updates ---

    @contextmanager
    def _updating_with(self, buffer: ModelBuffer, step: StepSettings) -> Iterator[None]:
        """Within this block, `buffer` provides the gradients, and the optimizers have the options of `step`."""
        loop_gradients = [parameter.grad for parameter in self.parameters]
        self.is_updating = True
        try:
            with ExitStack() as stack:
                stack.enter_context(torch.no_grad())
                device_type = self.parameters[0].device.type
                if torch.amp.is_autocast_available(device_type) and torch.is_autocast_enabled(device_type):
                    stack.enter_context(torch.autocast(device_type, enabled=False))
                for optimizer, options in zip(self.optimizers, step.options, strict=True):
                    stack.enter_context(earlier_options(optimizer, options))
                buffer.lend_as_gradients()
                yield
        finally:
            self.is_updating = False
            for parameter, gradient in zip(self.parameters, loop_gradients, strict=True):
                parameter.grad = gradient

    def _prepare_gradients(self, step: StepSettings, loss_scale: float = 1.0) -> bool:
        """Treat `.grad` as the loop treats it between backward and the update. Return whether that takes place."""
        if step.is_skipped:
            return False
        if isinstance(self._loop, TaskLoop):
            clear_unused_gradients([self.parameters[index] for index in step.unused])
            self._loop.clip_gradients()
            return True
        gradients = [parameter.grad for parameter in self.parameters if parameter.grad is not None]
        if loss_scale != 1:
            scale_tensors_in_place(gradients, 1 / loss_scale)
        if not gradients[0].is_meta and not is_finite(gradients):  # a gradient scaler would skip the update
            return False
        self._drop_unused(step, self.parameters)
        for clip in step.clips:
            parameters = [self.parameters[index] for index in clip.indices if self.parameters[index].grad is not None]
            if not parameters:
                continue
            if clip.norm_type is None:
                nn.utils.clip_grad_value_(parameters, clip.limit)
            else:
                nn.utils.clip_grad_norm_(parameters, clip.limit, float(clip.norm_type))
        return True

    def drop_unused(self, optimizer: Optimizer) -> None:
        """Call right before a user's optimizer steps with the mean that is due.

        Until then, the loop must find a gradient for each parameter that it has used in this step.
        """
        if self.due is not None and self.due.unused:
            self._drop_unused(self.due, optimizer_parameters(optimizer))

    def _drop_unused(self, step: StepSettings, among: Iterable[torch.Tensor]) -> None:
        if self._parts.marks_unused:
            allowed = set(among)
            candidates = [self.parameters[index] for index in step.unused if self.parameters[index] in allowed]
            drop_unused_gradients(candidates, self.parameters)

    def _apply_mean(self, buffer: ModelBuffer, step: StepSettings) -> None:
        """Take a real step in addition to those of the loop."""
        with self._updating_with(buffer, step):
            if not self._prepare_gradients(step):
                return
            self.is_half_updated = True
            for optimizer in self.optimizers:
                if isinstance(self._loop, TaskLoop):
                    step_optimizer(optimizer)
                else:  # The loop's hooks run once for each of its own steps.
                    match_parameter_strides(optimizer)
                    step_without_hooks(optimizer)
            self.is_half_updated = False

    def expect_pause(self) -> None:
        """See `LooksAhead`."""
        self._expects_pause = True

    def _clear_gradients(self) -> None:
        for parameter in self.parameters:
            parameter.grad = None

    def _new_step(self, unused: list[int]) -> StepSettings:
        return StepSettings(loss_scale=self._loop.loss_scale(), unused=unused, options=[[] for _ in self.optimizers])

    @torch.no_grad()
    def after_backward(self) -> None:
        self._forget_provisional_weights()
        self._count_early_step()
        self._exchange_gradients(self._loop.batch_weight())

    def _count_early_step(self) -> None:
        if self._early_steps:
            self._early_steps -= 1
            self.expect_pause()

    def _start_exchange(self, step: StepSettings, weight: float) -> None:
        for index, flat in enumerate(self._exchanged.flats):
            self._reducer.start(index, flat, weight, self._members, applied_weight=step.loss_scale)

    def _exchange_gradients(self, weight: float) -> None:
        """Send this step's gradients, and replace them by the mean that is due."""
        self.gradient_scale = 1.0
        previous = self._in_flight
        unused = [index for index, each in enumerate(self.parameters) if each.grad is None or weight == 0]
        self._spare.copy_from_gradients()
        self.wait_for_transfers()
        # Start before anything else, so that the link is idle for as short a time as possible.
        self.current = self._new_step(unused)
        self._exchanged, self._spare = self._spare, self._exchanged
        self._start_exchange(self.current, weight)

        if self._expects_pause or self.is_blocking:
            self._wait_for_own_mean(previous)
        else:
            # Without a `previous` step, a user's loop gets the last mean that was applied, or zeros, and its update is
            # left out. That is how its scaler learns of an overflow in a mean that it has not seen.
            self.is_half_updated = True
            self._spare.swap_with_gradients()
            self.is_half_updated = False
            self._spare_content = _Spare.OWN_GRADIENTS
            self._in_flight = self.current
            self.due = previous
        if self.current.loss_scale != 1:
            gradients = [parameter.grad for parameter in self.parameters if parameter.grad is not None]
            scale_tensors_in_place(gradients, self.current.loss_scale)

    def _wait_for_own_mean(self, previous: StepSettings | None) -> None:
        self._clear_gradients()
        if previous is not None and not self.is_blocking:
            self._apply_mean(self._spare, previous)
            self._in_flight = None
        self.wait_for_transfers()
        if previous is not None and self.is_blocking and not previous.is_skipped:
            # Only the loop knows how to treat a mean; see `LookAheadLoop`. So it gets the last two in one step.
            for flat, earlier in zip(self._exchanged.flats, self._spare.flats, strict=True):
                flat.add_(earlier)
        self._exchanged.copy_to_gradients()
        if not isinstance(self._loop, TaskLoop) and not self.is_blocking:
            for flat in self._exchanged.flats:
                flat.nan_to_num_(0, 0, 0)  # The loop sees this mean again, and an overflow must count only once.
        self._expects_pause = False
        self._in_flight = None
        self.due = self.current

    def before_step(self) -> None:
        if isinstance(self._loop, TaskLoop) and self.current is not None:
            self.current.is_skipped = self._loop.has_overflowed()

    def step(self, optimizer_step: Callable[[], Any]) -> None:
        assert isinstance(self._loop, TaskLoop), "a user's loop steps by itself"
        assert self.current is not None, "backward has ended"
        optimizer = self._loop.optimizer
        if self.due is not None and self._prepare_gradients(self.due):
            with earlier_options(optimizer, self.due.options[0]):
                step_optimizer(optimizer)
        self.current.options = [group_options(optimizer)]

    def after_step(self) -> None:
        self.current = None
        self.due = None

    def apply_last_mean(self) -> None:
        """See `LooksAhead`."""
        if self.current is not None:
            return
        self._forget_provisional_weights()
        self.wait_for_transfers()
        if self._in_flight is not None:
            self._apply_mean(self._exchanged, self._in_flight)
            self._in_flight = None

    def discard_last_mean(self) -> None:
        """Forget the step in flight, because the weights that it belongs to have been replaced."""
        self._forget_provisional_weights()
        self.wait_for_transfers()
        for flat in self._exchanged.flats:
            flat.zero_()
        self._in_flight = None

    def take_back_step(self) -> None:
        """After an error, forget `current` before its update, and keep the mean before it for `apply_last_mean`.

        No further exchange may follow, since that of `current` may still be running.
        """
        if self.current is None:
            return
        if self._in_flight is self.current:  # the loop has that mean
            self._spare.copy_from_gradients()
            scale_tensors_in_place(self._spare.saved_flats(), 1 / self.gradient_scale)
            self._in_flight = self.due
        self._exchanged, self._spare = self._spare, self._exchanged
        self._spare_content = _Spare.NOTHING
        self.current = None
        self.due = None

    def last_mean_norm(self) -> float:
        """Wait for the mean in flight, and return its norm."""
        self.wait_for_transfers()
        return float(tensor_norms(self._exchanged.flats).norm())

    @torch.no_grad()
    def replace_last_mean(self, step: StepSettings, gradients: Sequence[torch.Tensor | None], scale: float) -> None:
        """Forget the step in flight, and apply the earlier `step`, whose mean a loop had got as these `gradients`."""
        self.discard_last_mean()
        for parameter, gradient in zip(self.parameters, gradients, strict=True):
            if gradient is not None:
                self._exchanged.store(parameter, gradient / scale)
        self._apply_mean(self._exchanged, step)

    def wait_for_transfers(self) -> None:
        self._reducer.wait()
        if not isinstance(self._loop, TaskLoop):  # a task removes overflows before the exchange
            self._reducer.clear_residuals_after_overflow(self._exchanged.flats)

    def finish(self) -> None:
        if self.current is not None and self.due is not None and self.due is not self.current:
            self.current.clips = self.due.clips  # The loop has ended between a backward pass and its update.
        self.after_step()
        self.apply_last_mean()

    def stop_alone(self) -> None:
        """Prepare for a last `state_dict`, although the other workers may be elsewhere in their loops, or gone."""

    def close(self) -> None:
        self._forget_provisional_weights()
        self._reducer.close()

    # --- state ---

    def state_dict(self) -> dict[str, Any]:
        """Return the state of `ddp`, and any step in flight. Saving it does not change the training."""
        self.use_shared_weights()
        self.wait_for_transfers()
        state = self._exchange_state.state_dict()
        pending = self._pending_state()
        if self._early_steps:
            pending["early_steps"] = self._early_steps
        if not pending and not self.is_blocking:
            return state
        return {**state, _STATE_KEY: {"is_blocking": self.is_blocking, **pending}}

    def _pending_state(self) -> dict[str, Any]:
        """Return the last completed step whose mean the weights lack, if there is one."""
        step = self._in_flight
        mean = self._exchanged.flats
        spare_content = self._spare_content
        if self.current is not None and not any(self.current.options):
            # The loop has stopped between backward and its update. After resuming, it computes `current` again.
            if self.due is None or self.due is self.current:
                return {}
            step = self.due
            mean = [self._unscaled_gradients(layout) for layout in self._layouts]
            spare_content = _Spare.NOTHING
        if step is None:
            return {}
        return {
            "step": {**vars(step), "clips": [vars(clip) for clip in step.clips]},
            "mean": mean,
            "spare": self._spare.saved_flats(),
            "spare_content": spare_content.value,
        }

    def _unscaled_gradients(self, layout: BucketLayout) -> torch.Tensor:
        """Return a flat copy in host memory. If the loop has clipped them, doing so again changes nothing."""
        parts = []
        for parameter in layout.parameters:
            gradient = parameter.grad
            if gradient is None:
                gradient = torch.zeros_like(parameter, device="cpu")
            parts.append(gradient.detach().cpu().flatten())
        return torch.cat(parts).div_(self.gradient_scale)

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.discard_last_mean()
        self._exchange_state.load_state_dict(state)
        saved = state.get(_STATE_KEY, {})
        self.is_blocking = self.is_blocking or saved.get("is_blocking", False)
        self._early_steps = saved.get("early_steps", 0)
        if "step" in saved:
            clips = [Clip(**clip) for clip in saved["step"]["clips"]]
            self._in_flight = StepSettings(**{**saved["step"], "clips": clips})
            self._allocate_buffers()
            self._exchanged.load_flats(saved["mean"])
            self._spare.load_flats(saved["spare"])
            self._spare_content = _Spare(saved["spare_content"])
