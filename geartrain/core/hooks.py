"""`StepHooks`, the callbacks through which a strategy takes part in a training step.

    before_forward   the step begins (not in a user's loop)   start sending the weights, for gossip
    on_grad_ready    a gradient has been accumulated          inside backward; must not block
    observe          the step's loss is known                 schedules that adapt to the loss
    after_backward   the step's last backward pass has ended  may block; runs before gradient clipping
    before_step      the loop has called optimizer.step()
    step             replaces the optimizer step              delayed and sharded updates, gossip
    after_step       the weights have been updated            periodic model averaging

A strategy that synchronizes gradients overrides `on_grad_ready` and `after_backward`, usually through `bucketed_hooks`.
One that averages the updated weights overrides `after_step`. One that decides which update to apply, and when, sets
`owns_step` and overrides `step`; `attach` then replaces `optimizer.step`, because an optimizer hook cannot cancel
a step.

`HookedWorker.step` calls the hooks when training a `Task`, and `HookDispatcher` calls them in a user's loop.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

import torch.distributed as dist
from torch import Tensor, nn
from torch.optim import Optimizer

from geartrain.core.gradients.buckets import BucketLayout
from geartrain.core.pace import Pace
from geartrain.core.stateful import Stateful


@dataclass(frozen=True, eq=False, kw_only=True)
class TrainingLoop:
    """Describes the training loop that a strategy is attached to.

    Attributes:
        model: The model, identical on all workers when the strategy receives it.
        optimizer: The loop's optimizer. A strategy with `owns_step` may step it at any time; the loop itself then must
            not.
        num_microbatches: Backward passes per optimizer step.
        batch_weight: Returns this worker's weight in the gradient average. Called once per step, during the last
            backward pass.
        skip_unused: Whether the strategy must leave `grad=None` on parameters that no worker used.
        recompute_gradients: Recomputes the gradients of this step's batch at the current weights and accumulates them
            into `.grad`. Call it after backward.
        loss_scale: Returns the scale of a user's `GradScaler`, or 1. Workers with their own gradients have their own.
        on_hooks_changed: Tells the loop, between two steps, that attributes such as `sums_gradients` have changed.
    """

    model: nn.Module
    optimizer: Optimizer
    num_microbatches: int = 1
    batch_weight: Callable[[], float]
    skip_unused: bool = False
    recompute_gradients: Callable[[], None] = lambda: None
    loss_scale: Callable[[], float] = lambda: 1.0
    on_hooks_changed: Callable[[], None] = lambda: None


@dataclass(frozen=True, eq=False, kw_only=True)
class TaskLoop(TrainingLoop):
    """A `TrainingLoop` that geartrain runs for a `Task`, and so knows more about than a user's loop.

    Attributes:
        clip_gradients: Clips the gradients as the task specifies, for a strategy that steps `optimizer` itself.
        needs_all_gradients: Returns whether no parameter may be updated before all gradients are reduced.
        loss_weight: For hooks with `needs_own_weight`. Returns the factor by which this step's loss was scaled, and
            the items per sample, or 1. Their product with `batch_weight()` is proportional to this worker's items.
        agree_on_overflow: For hooks that sum gradients without a `gradient_group`. Given this step's loss, it lets a
            group agree on whether a float16 gradient overflowed. Call it after backward, again if it fails.
        has_overflowed: Returns whether that has happened in this step. Known from `before_step` on.
        release_gradients: Frees the batch after the optimizer's step, and the gradients unless the task may read them.
    """

    clip_gradients: Callable[[], None]
    needs_all_gradients: Callable[[], bool]
    loss_weight: Callable[[], tuple[float, float]] = lambda: (1.0, 1.0)
    agree_on_overflow: Callable[[Tensor, dist.ProcessGroup], None] = lambda loss, group: None
    has_overflowed: Callable[[], bool] = lambda: False
    release_gradients: Callable[[], None] = lambda: None


class WorkerGroups(Protocol):
    """The process groups of a `Context`, from which `StepHooks.gradient_group` chooses."""

    num_workers: int
    workers: dist.ProcessGroup

    def group(self, ranks: Sequence[int]) -> dist.ProcessGroup | None: ...


class LooksAhead(Protocol):
    """Step hooks that apply each mean gradient a step late, and compute the next gradients at provisional weights.

    Between steps, all workers have the same weights.
    """

    @property
    def has_pending_mean(self) -> bool:
        """Whether the weights lack the mean of the last step."""

    def expect_pause(self) -> None:
        """Let the next step to end its backward pass wait for its own mean, so that nothing is in flight after it.

        Call it on all workers if an evaluation, a checkpoint or a change of the exchange follows that step.
        """

    def apply_last_mean(self) -> None:
        """Wait for the mean in flight and apply it, unless the loop is between a backward pass and its update."""


class StepHooks(Stateful):
    """Base class for a strategy's per-worker callbacks. The defaults leave training unchanged.

    Create all state in the constructor, which runs at the same point on all workers. Checkpoints contain the model, the
    optimizer and the attributes listed in `saved`; see `Stateful`.

    Attributes:
        owns_step: If True, `optimizer.step()` in a user's loop is redirected to `step`.
        sums_gradients: Whether the strategy needs only the weighted gradients `weight_i * g_i`, which it sums over
            `gradient_group`. `TaskWorker` then scales the loss by the batch weight, which saves a pass over the
            gradients, and `loop.batch_weight()` returns 1. Hooks for a user's loop or for sharded replicas may set it
            only if that group is all workers, because there it also means that the replicas stay equal.
        needs_own_weight: Whether hooks with `sums_gradients` must also know the weight in this worker's gradients,
            to change or remove it. See `TaskLoop.loss_weight`.
        consumes_gradients: Whether a backward pass moves gradients into the strategy, where the loop can neither
            add to them nor clear them.
        pace: If set, it decides which steps this worker skips for lack of time. The strategy must then declare
            `can_skip_steps` and `dynamic_batch_size`.
    """

    owns_step: bool = False
    sums_gradients: bool = False
    needs_own_weight: bool = False
    consumes_gradients: bool = False
    pace: Pace | None = None

    @property
    def needs_grad_hooks(self) -> bool:
        """Whether `on_grad_ready` must be called. `TaskWorker` registers autograd hooks only if so."""
        return type(self).on_grad_ready is not StepHooks.on_grad_ready

    @property
    def needs_load_hook(self) -> bool:
        """Whether `on_weights_loaded` must be called. The weights of a user's loop are watched only if so."""
        return type(self).on_weights_loaded is not StepHooks.on_weights_loaded

    @property
    def replica_weight(self) -> float:
        """The weight of this worker's model in the mean that is evaluated and saved, relative to those of others."""
        return 1.0

    @property
    def look_ahead(self) -> LooksAhead | None:
        """The hooks that look ahead, if these do or wrap such. It may differ after `TrainingLoop.on_hooks_changed`."""
        return None

    @property
    def has_one_model(self) -> bool:
        """Whether the workers exchange the gradients of every step, and so never have replicas of their own."""
        return self.sums_gradients or self.look_ahead is not None

    @property
    def has_equal_replicas(self) -> bool:
        """Whether all workers of an elastic job have the same parameters after the current step."""
        return self.has_one_model

    def load_shared_weights(self) -> bool:
        """Overwrite the parameters with a recent model that all nodes of an elastic job hold, if there is one.

        It is only called to evaluate replicas that are not equal, and the caller puts this worker's weights back.
        """
        return False

    def replica_tensors(self) -> list[Tensor]:
        """Return the weights that are equal on all members while a round is open. Elastic nodes compare them."""
        return []

    @property
    def steps_per_round(self) -> int:
        """The usual number of steps between two rounds, which pay for that comparison."""
        return 1

    def gradient_group(self, ctx: WorkerGroups) -> dist.ProcessGroup | None:
        """Return the ranks whose gradients make up one update, or None if each worker applies its own.

        These ranks share the float16 loss scale and the item count, such as tokens, that normalizes the loss.
        Called once, on all workers, and not in a user's loop.
        """
        return ctx.workers if self.sums_gradients else None

    def signal_nonfinite_loss(self, parameter: nn.Parameter, value: Tensor) -> None:
        """Signal a non-finite loss to all workers through the first element of the next gradient of `parameter`.

        `value` is the scalar to add to it: NaN if the loss is not finite, and 0 otherwise. Only called if
        `sums_gradients` is set.
        """
        return

    def before_forward(self) -> None:
        """Called at the start of a step, so that communication can overlap with forward. Not in a user's loop."""
        return

    def on_grad_ready(self, parameter: nn.Parameter, *, last: bool) -> None:
        """Called during backward once `parameter.grad` has been accumulated. Must not block.

        Args:
            last: Whether this is the last backward pass of the step.
        """
        return

    def observe(self, loss: Tensor) -> None:
        """Receive this worker's mean loss, once per step and before the step ends.

        Training a task calls this automatically. If the strategy adapts to the loss, a user's loop must call
        `job.observe(loss)`.
        """
        return

    def after_backward(self) -> None:
        """Called when the last backward pass of a step ends. The training loop then sees the resulting `.grad`.

        Runs once per step on every worker, even one whose backward pass reached no parameter.
        """
        return

    def before_step(self) -> None:
        """Called before the optimizer step."""
        return

    def step(self, optimizer_step: Callable[[], Any]) -> None:
        """Replace the optimizer step. `optimizer_step()` runs the original step.

        Training a task always calls this. A user's loop calls it only if `owns_step` is set.
        """
        optimizer_step()

    def after_step(self) -> None:
        """Called after the optimizer step."""
        return

    def skip_step(self, optimizer_step: Callable[[], Any]) -> None:
        """Called instead of all the above in a step without a batch; see `Strategy.can_skip_steps`.

        Run the step's rounds of `Context.membership` all the same. `optimizer_step()` applies `.grad`.
        """
        raise NotImplementedError(f"{type(self).__name__} must define skip_step, since its strategy has can_skip_steps")

    def discard_gradients(self) -> None:
        """Take back what `on_grad_ready` has started, because a task's pass has failed in an elastic job."""
        return

    def step_metrics(self) -> Mapping[str, float]:
        """Return numbers or scalar tensors to log for the step that just ended. Reports show their mean over workers.

        May be a collective, so call on all workers.
        """
        return {}

    def warnings(self) -> list[str]:
        """Return what the result of a task should warn of."""
        return []

    def replace_buckets(self, layouts: Sequence[BucketLayout]) -> None:
        """Exchange these gradient buckets from now on; see `TaskWorker.allow_unfreezing`."""
        return

    def release_buffers(self) -> None:
        """Free what a later step can allocate again, because a user's loop bypasses the hooks for now."""
        return

    def apply_pending_updates(self) -> None:
        """Apply deferred updates so that the model can be read. Only a task may defer. Call on all workers."""
        return

    def on_weights_loaded(self) -> None:
        """Drop copies of the earlier weights and updates that were meant for them. Must not start a collective.

        Called before `before_step` or `finish` if a user's loop has loaded other weights, and in its first step,
        unless it has loaded the strategy's state too. Each worker decides that by itself.
        """
        return

    def on_loss_scale_changed(self, factor: float) -> None:
        """Rescale state from earlier gradients, because a user's loop has multiplied its loss scale by `factor`.

        Called before the first gradient with the new scale, and only if `consumes_gradients` is set.
        """
        return

    def wait_for_transfers(self) -> None:
        """Wait for the transfers that `state_dict` would wait for, so that a checkpoint does not hide their time."""
        return

    def finish(self) -> None:
        """Wait for in-flight communication. Called when the loop ends without an error."""
        return

    def close(self) -> None:
        """Remove hooks and release resources. Called once, even after an error."""
        return


class NoOpHooks(StepHooks):
    """Hooks that do nothing, for single-worker runs."""
