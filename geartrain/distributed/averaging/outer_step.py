"""The outer optimizer of DiLoCo, for a model that is synchronized in one or more fragments."""

from __future__ import annotations

from typing import Any

import torch
import torch.distributed as dist

from geartrain.distributed.averaging.elastic_group import ElasticGroup
from geartrain.distributed.averaging.model_average import ModelAverage
from geartrain.distributed.averaging.periodic import assign_fragments
from geartrain.distributed.averaging.synchronous_start import SynchronousStart
from geartrain.training.core.buckets import trainable_parameters
from geartrain.training.core.context import Context
from geartrain.training.core.hooks import StepHooks, TaskLoop, TrainingLoop
from geartrain.training.core.stateful import Stateful


class _Fragment(Stateful):
    """Parameters that are synchronized together. Every worker keeps the same `theta` and `velocity` for them.

    Attributes:
        phase: The outer step follows each inner step whose number, modulo the period, is this.
        has_inner_steps: Whether there were inner steps since the last outer step.
        is_stale: Whether other weights were loaded since then. The next outer step then only averages the models.
    """

    saved = ("average", "theta", "velocity", "has_inner_steps", "is_stale")

    def __init__(self, average: ModelAverage, phase: int) -> None:
        self.average = average
        self.phase = phase
        self.theta = average.clone_parameters()
        self.velocity = [torch.zeros_like(theta) for theta in self.theta]
        self.has_inner_steps = False
        self.is_stale = False


class OuterStepHooks(StepHooks):
    """Applies Nesterov momentum to the workers' mean change of each fragment, once per period.

    The fragments take turns at even intervals, and the last one ends the period.

    Args:
        period: Inner steps between two outer steps of a fragment.
        lr, momentum: Of the outer optimizer.
        warmup: Synchronous steps at the start. They do not shift the outer steps, so the first round may be short.
        num_fragments: At most `period`.
        delay: Inner steps that overlap each all-reduce. Less than `period // num_fragments`, so that at most one is in
            flight.
        local_weight: Weight of a worker's own parameters when it merges the result of an outer step.
    """

    saved = ("_step",)

    def __init__(
        self,
        ctx: Context,
        loop: TrainingLoop,
        *,
        period: int,
        lr: float,
        momentum: float,
        warmup: int = 0,
        num_fragments: int = 1,
        delay: int = 0,
        local_weight: float = 0.0,
    ) -> None:
        self._ctx = ctx
        self._loop = loop
        self._period = period
        self._lr = lr
        self._momentum = momentum
        self._delay = delay
        self._local_weight = local_weight
        self._step = 0

        parameters = trainable_parameters(loop.model)
        members = ElasticGroup(ctx)
        self._start = SynchronousStart(ctx, loop, warmup, members)
        self._fragments: list[_Fragment] = []
        for position, indices in assign_fragments([p.numel() for p in parameters], num_fragments).items():
            average = ModelAverage(ctx, [parameters[index] for index in indices], members=members)
            first_outer_step = (position + 1) * period // num_fragments
            self._fragments.append(_Fragment(average, phase=first_outer_step % period))

    def after_backward(self) -> None:
        weight = self._loop.batch_weight()
        if self._start.is_active:
            self._start.average_gradients(weight)
            return
        for fragment in self._fragments:
            fragment.average.record_step(weight)

    def after_step(self) -> None:
        self._step += 1
        if self._start.is_active:
            self._start.advance_to(self._step)
            if not self._start.is_active:
                for fragment in self._fragments:
                    fragment.theta = fragment.average.clone_parameters()
            return
        for fragment in self._fragments:
            fragment.has_inner_steps = True
            if (self._step + self._delay) % self._period == fragment.phase:
                fragment.average.start()
            # Nothing is in flight if `finish` came in between, and the loop then went on.
            if self._step % self._period == fragment.phase and fragment.average.in_flight:
                self._outer_step(fragment, self._local_weight)

    @torch.no_grad()
    def _outer_step(self, fragment: _Fragment, local_weight: float) -> None:
        average = fragment.average
        average.wait(confirm=True)  # otherwise a lost worker could leave the others with different `theta`
        self._agree_on_staleness(fragment)
        if fragment.is_stale and self._delay:  # the average may be that of the earlier weights
            average.average_now()
        # The all-reduce buffer holds each intermediate result in turn, which saves further copies of the model.
        for theta, velocity, buffer in zip(fragment.theta, fragment.velocity, average.flats, strict=True):
            if fragment.is_stale:
                theta.copy_(buffer)
                velocity.zero_()
            outer_gradient = buffer.neg_().add_(theta)
            velocity.mul_(self._momentum).add_(outer_gradient)
            nesterov_update = outer_gradient.add_(velocity, alpha=self._momentum)
            theta.add_(nesterov_update, alpha=-self._lr)
            buffer.copy_(theta)
        if local_weight:
            average.blend_into_model(local_weight)
        else:
            average.copy_to_model()
        fragment.has_inner_steps = False
        fragment.is_stale = False

    def _agree_on_staleness(self, fragment: _Fragment) -> None:
        """Mark `fragment` as stale if any worker has loaded weights, so that all keep the same `theta`."""
        ctx = self._ctx
        if isinstance(self._loop, TaskLoop) or ctx.uses_meta_tensors or ctx.num_workers == 1:
            return
        is_stale = torch.tensor([fragment.is_stale], dtype=torch.uint8, device=ctx.device)
        dist.all_reduce(is_stale, dist.ReduceOp.MAX, group=ctx.workers)
        fragment.is_stale = bool(is_stale)

    def on_weights_loaded(self) -> None:
        if self._start.is_active:
            return
        for fragment in self._fragments:
            if self._step == 0:
                fragment.theta = fragment.average.clone_parameters()
            else:  # each worker may have loaded its own replica, and `theta` must be the same on all
                fragment.is_stale = True

    def wait_for_transfers(self) -> None:
        for fragment in self._fragments:
            fragment.average.wait(confirm=True)

    @torch.no_grad()
    def finish(self) -> None:
        """Set all models to `theta`, after a last outer step for the fragments that took inner steps since theirs."""
        if self._start.is_active:  # the models are equal, and `theta` is not yet set
            return
        self.wait_for_transfers()
        for fragment in self._fragments:
            self._agree_on_staleness(fragment)
            if fragment.has_inner_steps or fragment.is_stale:
                fragment.average.start()
                self._outer_step(fragment, local_weight=0.0)
            elif self._local_weight:
                for buffer, theta in zip(fragment.average.flats, fragment.theta, strict=True):
                    buffer.copy_(theta)
                fragment.average.copy_to_model()

    def state_dict(self) -> dict[str, Any]:
        self.wait_for_transfers()
        return {**super().state_dict(), "fragments": [fragment.state_dict() for fragment in self._fragments]}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        super().load_state_dict(state)
        self._start.advance_to(self._step)
        for fragment, fragment_state in zip(self._fragments, state["fragments"], strict=True):
            fragment.load_state_dict(fragment_state)
