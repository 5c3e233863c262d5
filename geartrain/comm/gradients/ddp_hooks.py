"""The step hooks of `ddp`. Sparse gradients and momentum correction are optional parts of them.

Each step is one round of `Context.membership`. If a member is lost, the reducer restores this worker's own gradients,
and the remaining members exchange them again. In an elastic job, a task repeats the whole step with new shares instead.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from geartrain.comm.exchange.parts import ExchangeParts
from geartrain.comm.exchange.reducer import Reducer, bucket_specs
from geartrain.comm.gradients.bucket_reducer import ExchangeState, create_reducer, plan_offloading
from geartrain.comm.gradients.shared_state import load_model_and_optimizer, model_and_optimizer_state
from geartrain.comm.gradients.unused import drop_unused_gradients
from geartrain.common.compute_accounting import repeatable_hook
from geartrain.core.context import Context
from geartrain.core.gradients.buckets import (
    Bucket,
    BucketLayout,
    GradientBuckets,
    TransientGradientBuckets,
    bucket_layouts,
    trainable_parameters,
)
from geartrain.core.gradients.finite import BufferGuard
from geartrain.core.hooks import TaskLoop, TrainingLoop, WorkerGroups
from geartrain.core.membership import Members, RepeatStep
from geartrain.core.optim.hyperparameters import sgd_momentum
from geartrain.core.sync.gradient_sync import BucketExchange, GradientSyncHooks

if TYPE_CHECKING:
    from geartrain.comm.gradients.momentum import CompressedMomentum
    from geartrain.comm.gradients.sparse_rows import SparseRows


class DDPHooks(GradientSyncHooks):
    """Passes the gradient buckets through a `Reducer`.

    Args:
        bucket_size, overlap, momentum_correction: The options of `DDP`.
        may_offload: Whether a large model keeps its state in host memory.
        sparse_rows: Reduces the sparse gradients, if the model has any.
    """

    _reducer: Reducer  # `replace_buckets` sets both
    _momentum: CompressedMomentum | None

    def __init__(
        self,
        parts: ExchangeParts,
        ctx: Context,
        loop: TrainingLoop,
        *,
        bucket_size: int | None,
        overlap: bool,
        momentum_correction: bool | None,
        may_offload: bool,
        sparse_rows: SparseRows | None,
    ) -> None:
        self._parts = parts
        self._ctx = ctx
        self._loop = loop
        self._bucket_size = bucket_size
        self._may_offload = may_offload
        self._bucket_numel: int | None = None  # None unless the state is offloaded
        self._sparse_rows = sparse_rows
        self._members_can_change = ctx.members_can_change
        self._is_plain_all_reduce = (
            parts.all_reduce_algorithm is not None and sparse_rows is None and not self._members_can_change
        )
        if momentum_correction is None:
            momentum_correction = parts.error_feedback and bool(sgd_momentum(loop.optimizer))
        self._moved_momentum = None
        self._compresses_momentum = False
        if momentum_correction:
            from geartrain.comm.gradients.momentum import CompressedMomentum, MovedMomentum  # most jobs need neither

            if parts.codec.aggregation == "pairs":
                self._moved_momentum = MovedMomentum(loop.optimizer)
            else:
                CompressedMomentum.check_optimizer(loop.optimizer)
                self._compresses_momentum = True

        self._layouts: Sequence[BucketLayout] = ()
        layouts = bucket_layouts(trainable_parameters(loop.model), bucket_size)
        super().__init__(loop, layouts, BucketExchange(), ctx.workers, overlap=overlap)
        self.needs_own_weight = self._members_can_change or parts.aggregator is not None
        self.consumes_gradients = bool(self.exchange.gradient_history())

        self._replica = trainable_parameters(loop.model)
        self._buffer_guard = None if ctx.elastic is None else BufferGuard(loop.model)
        self._started: list[Tensor] = []
        self._velocities_before_step: list[Tensor] = []
        self._applied_weight = 1.0
        self._has_contributed = True  # to the latest round
        self._loss: Tensor | None = None
        self._members: Members | None = None
        if self._members_can_change:
            self._membership = ctx.membership(self)
        else:
            self._members = Members(group=ctx.workers, nodes=ctx.nodes[: ctx.num_workers])

    def replace_buckets(self, layouts: Sequence[BucketLayout]) -> None:
        """Use new buckets from the next backward pass on. Each parameter keeps its residuals."""
        if self._sparse_rows is not None:
            layouts = self._sparse_rows.take_tables(layouts)
        self._skip_unused = self._loop.skip_unused and bool(layouts) and not self._parts.marks_unused
        layouts, self._bucket_numel = plan_offloading(layouts, self._bucket_size, may_offload=self._may_offload)
        super().replace_buckets(layouts)
        history = {}
        if self._layouts:
            history = self._history_by_parameter()
            self._reducer.close()
        self._layouts = layouts
        specs = bucket_specs(layouts)
        momentum = self._moved_momentum.factor if self._moved_momentum else None
        self._reducer = create_reducer(
            self._parts,
            self._ctx,
            specs,
            self._bucket_numel,
            background=False,
            overlap=self._overlap,
            momentum=momentum,
        )
        self._momentum = None
        if self._compresses_momentum:
            from geartrain.comm.gradients.momentum import CompressedMomentum

            self._momentum = CompressedMomentum(specs, self._loop.optimizer, self._bucket_numel)
        self.exchange = ExchangeState(self._reducer, self._momentum, is_saved=not self._parts.is_lossless)
        for parameter, tensors in self._history_by_parameter().items():
            for tensor, earlier in zip(tensors, history.get(parameter, ()), strict=False):
                tensor.copy_(earlier)

    def _create_buckets(self, layouts: Sequence[BucketLayout]) -> GradientBuckets:
        if self._bucket_numel is None:
            return super()._create_buckets(layouts)
        return TransientGradientBuckets(layouts, self._start_bucket)

    def _release_buckets(self) -> None:
        self._started.clear()
        self._velocities_before_step.clear()
        if isinstance(self._buckets, TransientGradientBuckets):
            self._buckets.release()

    def _history_by_parameter(self) -> dict[nn.Parameter, list[Tensor]]:
        history: dict[nn.Parameter, list[Tensor]] = {}
        for index, layout in enumerate(self._layouts):
            flats = self._reducer.bucket_residuals(index)
            if self._momentum is not None:
                flats += [self._momentum.velocities[index], self._momentum.sums[index]]
            for flat in flats:
                parts = flat.split([parameter.numel() for parameter in layout.parameters])
                for parameter, part in zip(layout.parameters, parts, strict=True):
                    history.setdefault(parameter, []).append(part)
        return history

    def gradient_group(self, ctx: WorkerGroups) -> dist.ProcessGroup | None:
        # A collective outside of the round would wait for a lost worker.
        return None if self._members_can_change else ctx.workers

    # --- forward and backward ---

    def before_forward(self) -> None:
        if self._members is None:
            self._members = self._membership.start_round()

    def observe(self, loss: Tensor) -> None:
        if self._members_can_change:
            self._loss = loss.detach()

    def signal_nonfinite_loss(self, parameter: nn.Parameter, value: Tensor) -> None:
        if self._sparse_rows is not None and parameter in self._sparse_rows:
            self._sparse_rows.signal_nonfinite_loss(parameter, value)
        else:
            super().signal_nonfinite_loss(parameter, value)

    @repeatable_hook
    def on_grad_ready(self, parameter: nn.Parameter, *, last: bool) -> None:
        if self._sparse_rows is None or parameter not in self._sparse_rows:
            super().on_grad_ready(parameter, last=last)

    def skip_step(self, optimizer_step: Callable[[], Any]) -> None:
        self.before_forward()
        super()._begin_sync()
        self._applied_weight = 1.0
        self._weight = 0.0
        self._loss = torch.zeros(())
        self.after_backward()
        optimizer_step()

    def _begin_sync(self) -> None:
        if self._is_user_loop:  # Its forward passes need not belong to a step.
            self.before_forward()
        super()._begin_sync()
        self._applied_weight = 1.0
        if self.needs_own_weight and isinstance(self._loop, TaskLoop):
            self._applied_weight, items_per_sample = self._loop.loss_weight()
            self._weight *= self._applied_weight * items_per_sample

    def _start_bucket(self, bucket: Bucket) -> None:
        index = len(self._started)
        self._started.append(bucket.flat)
        if self._momentum is not None:
            if self._ctx.elastic is not None and not self._is_user_loop:
                self._velocities_before_step.append(self._momentum.velocities[index].clone())
            self._momentum.apply(index, bucket.flat)
        if self._members is not None:  # Otherwise the loop has bypassed the model's forward, and no round is open.
            self._start_reduction(index, self._members)
        if self._is_plain_all_reduce and not self._overlap:  # one blocking all-reduce after the other
            self._reducer.wait()

    def _weight_among(self, members: Members) -> float:
        return 0.0 if members.rejoined else self._weight

    def _start_reduction(self, index: int, members: Members) -> None:
        weight = self._weight_among(members)
        self._has_contributed = weight * members.node_share != 0
        self._reducer.start(index, self._started[index], weight, members, applied_weight=self._applied_weight)

    @torch.no_grad()
    def after_backward(self) -> None:
        if not self._sync_started:
            self._begin_sync()
        self._buckets.flush()
        self._sync_started = False
        if self._buffer_guard is not None:
            self._buffer_guard.check()
        if self._members_can_change:
            try:
                self._complete_among_remaining_members()
            except RepeatStep:
                self._discard_step()
                raise
        else:
            assert self._members is not None, "fixed members have one endless round"
            self._wait(self._members)

        if self._momentum is not None:
            for index, flat in enumerate(self._started):
                self._momentum.undo(index, flat)
        if self._is_user_loop and self.consumes_gradients:  # a task removes overflows before the exchange
            self._reducer.clear_after_overflow(self.exchange.gradient_history(), self._started)
        if self._is_user_loop and self._parts.marks_unused:  # a task does this itself
            candidates = self._buckets.locally_unused if self._has_contributed else self._parameters
            drop_unused_gradients(candidates, self._parameters)
        self._release_buckets()
        if self._moved_momentum is not None:
            self._moved_momentum.check_unchanged()
        if self._sparse_rows is not None:
            self._sparse_rows.commit(self._loop.optimizer)

    def discard_gradients(self) -> None:
        self._sync_started = False
        if not self._started:  # the round stays open, and the other members only wait
            return
        self._members = None
        self._membership.finish_round(False)
        with suppress(RuntimeError):  # the exchange has been aborted
            self._reducer.wait()
        self._reducer.undo_round()
        self._discard_step()

    def _discard_step(self) -> None:
        """Undo what the step has changed outside of the reducer, which has already undone its round."""
        if self._momentum is not None:
            for velocity, before in zip(self._momentum.velocities, self._velocities_before_step, strict=False):
                velocity.copy_(before)
        self._release_buckets()

    def _wait(self, members: Members) -> None:
        # A plain all-reduce is fully launched, so the search for unused parameters can overlap with it.
        if not self._is_plain_all_reduce:
            self._reducer.wait()
        if self._skip_unused:
            self._buckets.clear_globally_unused(members.group)
        if self._is_plain_all_reduce:
            self._timed_wait(self._reducer.wait)
        if self._sparse_rows is not None and (self._ctx.num_workers > 1 or self._members_can_change):
            self._sparse_rows.reduce(
                members,
                self._weight_among(members),
                applied_weight=self._applied_weight,
                normalizes_weights=self._members_can_change,
            )

    def _complete_among_remaining_members(self) -> None:
        attempts = [] if self._members is None else [self._members]
        self._members = None

        def send(members: Members) -> None:
            if any(earlier.rejoined for earlier in attempts):  # The gradients are as stale in a repeated round.
                self._weight = 0.0
            attempts.append(members)
            for index in range(len(self._started)):
                self._start_reduction(index, members)

        if not attempts:
            send(self._membership.start_round())
        self._membership.complete_round(lambda: self._try_to_wait(attempts[-1]), self._reducer.undo_round, send)
        self._reducer.commit_round()
        has_rejoined = any(members.rejoined for members in attempts)
        if has_rejoined and self._ctx.elastic is not None and self._momentum is not None:
            for velocity in self._momentum.velocities:  # It contains the rejected gradient.
                velocity.zero_()

    def _try_to_wait(self, members: Members) -> bool:
        try:
            self._wait(members)
            # Nodes may differ in precision, so an elastic job agrees on overflows in its commit.
            if isinstance(self._loop, TaskLoop) and self._loss is not None and self._ctx.elastic is None:
                self._loop.agree_on_overflow(self._loss, members.group)
        except RuntimeError:
            return False
        return True

    # --- state ---

    def replica_tensors(self) -> list[Tensor]:
        return list(self._replica)

    def shared_state_dict(self) -> dict[str, Any]:
        """See `SharedState`."""
        state = {
            **model_and_optimizer_state(self._loop),
            "codec": self._reducer.shared_state_dict(),
            "momentum": self._momentum.sums if self._momentum else [],
        }
        if self._sparse_rows is not None:
            self._sparse_rows.pack_optimizer_state(state)
        return state

    @torch.no_grad()
    def load_shared_state_dict(self, state: dict[str, Any]) -> None:
        if self._sparse_rows is not None:
            self._sparse_rows.unpack_optimizer_state(state)
        load_model_and_optimizer(self._loop, state)
        self._reducer.load_shared_state_dict(state["codec"])
        self._reducer.clear_residuals()  # They belong to older weights.
        if self._momentum is not None:
            self._momentum.rejoin(state["momentum"])

    def close(self) -> None:
        self._reducer.close()
        if self._moved_momentum is not None:
            self._moved_momentum.restore()
