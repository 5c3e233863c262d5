"""Stops a user's loop that does something with which the strategy would train another model, or hang."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from typing import TYPE_CHECKING, Any

from torch import Tensor, nn
from torch.optim import Optimizer

from geartrain.attach.wrappers.combined_optimizer import separate_optimizers
from geartrain.common.errors import RunError, StrategyError
from geartrain.common.torch_compat import num_collectives_started
from geartrain.core.context import Context
from geartrain.core.gradients.backward import optimizer_parameters
from geartrain.core.gradients.buckets import trainable_parameters
from geartrain.core.hooks import StepHooks, TrainingLoop
from geartrain.core.sync.batch_weights import ValidatedBatchWeight

if TYPE_CHECKING:
    from geartrain.attach.guards.manual_sync import ManualGradSyncDetector

_DRIFT_CHECK_INTERVAL = 100  # synchronizations. A check reads all weights, and waits for the device


class MisuseGuard:
    """The checks of one loop, in the order of a step.

    Args:
        current_step: Returns the step for an error's message.
    """

    _step_hooks: StepHooks

    def __init__(self, loop: TrainingLoop, ctx: Context, current_step: Callable[[], int]) -> None:
        self._loop = loop
        self._ctx = ctx
        self._current_step = current_step
        self.follow_parameters()
        self._in_iteration = False
        self._needs_batch = False
        self._has_batch = False
        self._has_backward_without_batch = False  # since the last batch
        self._num_syncs = 0
        self._last_step_with_extra_sync: int | None = None
        self._is_optimizer_checked = False  # it has taken a step without communicating
        self._num_collectives = 0  # before that step
        self._handles: list[Any] = []

    def follow_parameters(self) -> None:
        """Expect the loop to train the parameters that require gradients now."""
        model = self._loop.model
        self._parameters = trainable_parameters(model)
        self._names = {id(p): name for name, p in model.named_parameters() if p.requires_grad}
        self._dtypes = {id(parameter): parameter.dtype for parameter in self._parameters}
        self._manual_sync = _manual_sync_detector(self._parameters, self._ctx)

    def watch(self, step_hooks: StepHooks) -> None:
        """Call once the strategy is attached."""
        self._step_hooks = step_hooks

    def remove(self) -> None:
        """Remove any hooks from the parameters."""
        while self._handles:
            self._handles.pop().remove()

    def error(self, message: str) -> RunError:
        """Return an error that names this rank and the step."""
        return RunError(message, rank=self._ctx.rank, step=self._current_step())

    # --- where the loop gets its data ---

    def require_batches(self) -> None:
        """From now on, the loop may train only on the batches of a sharded loader."""
        self._needs_batch = True

    def begin_iteration(self) -> None:
        """Call when the job gives the loop a step."""
        self._in_iteration = True

    def on_batch(self, *, is_from_loader: bool) -> None:
        """Call when the loop gets a batch, with whether a sharded loader yields it."""
        self._has_batch = self._has_batch or is_from_loader
        self._has_backward_without_batch = False

    def forget_batch(self) -> None:
        """Call if the loop will not train on the batch that it has."""
        self._has_batch = False

    def end_iteration(self) -> None:
        """Call when the job ends that step."""
        self._in_iteration = False
        self._has_batch = False

    def check_in_iteration(self) -> None:
        """Raise if this worker may skip steps, but the loop counts them itself."""
        is_elastic = self._ctx.node_role.is_elastic
        if self._in_iteration or not (is_elastic or self._step_hooks.pace is not None):
            return
        reason = "nodes of an elastic job" if is_elastic else "with period_seconds, slow workers"
        raise StrategyError(
            f"{reason} skip steps, so the loop must get its steps from the job.\n"
            "  loop over job.shard(loader), or over job.steps(count)"
        )

    # --- backward ---

    def before_backward(self) -> None:
        """Call at the first gradient of a backward pass."""
        self.check_in_iteration()
        self._has_backward_without_batch = self._needs_batch and not self._has_batch

    @property
    def has_backward_without_batch(self) -> bool:
        """Whether the gradients come from data that the job does not know."""
        return self._has_backward_without_batch

    def check_dtype(self, parameter: Tensor) -> None:
        """Raise if the strategy's buffers no longer fit this parameter."""
        if self._step_hooks.sums_gradients and parameter.dtype != self._dtypes[id(parameter)]:
            raise self.error(
                f"{self._names[id(parameter)]} was converted to {parameter.dtype} after attach.\n"
                "  convert the model before attach"
            )

    def on_failed_backward(self) -> None:
        """Call if a backward pass begins although the previous one has never ended."""
        if self._ctx.num_workers > 1:
            raise self.error(
                "an earlier backward failed, so the other workers may have only part of its gradients.\n"
                "  call job.close() after such an error, and attach again"
            )

    def on_sync_between_optimizers(self) -> None:
        """Call before gradients are synchronized when only some of the optimizers have stepped."""
        if self._step_hooks.consumes_gradients:
            raise self.error(
                "the loop runs a backward pass between the steps of its optimizers, but this strategy keeps a part "
                "of every gradient for later.\n  use ddp without error feedback or a delay, or a strategy like diloco"
            )

    def on_extra_sync(self, *, is_announced: bool) -> None:
        """Call before a step's gradients are synchronized again, with whether a last backward pass precedes that."""
        if not self._step_hooks.consumes_gradients:
            return
        # A single extra sync is just a skipped batch, unless it came in the middle of a step's micro-batches.
        if self._last_step_with_extra_sync == self._current_step() - 1 or not is_announced:
            warnings.warn(
                "the loop runs more backward passes per step than it has announced, and this strategy can neither "
                "add up nor take back their gradients; give attach num_microbatches or last_backward",
                RuntimeWarning,
                stacklevel=1,
            )
        self._last_step_with_extra_sync = self._current_step()

    def after_sync(self) -> None:
        """Call on all workers when the gradients are final."""
        self._num_syncs += 1
        if self._step_hooks.has_one_model and self._num_syncs % _DRIFT_CHECK_INTERVAL == 0:
            from geartrain.attach.guards.replica_drift import warn_if_replicas_differ  # short loops never need it

            warn_if_replicas_differ(self._loop.optimizer, self._ctx)
        if isinstance(self._loop.batch_weight, ValidatedBatchWeight):
            self._loop.batch_weight.check_sums_to_one(self._current_step())
        if self._manual_sync is not None:
            self._manual_sync.on_backward_end()

    def reject_accumulation(self, refuse: Callable[[RunError], None]) -> None:
        """Let the next backward pass `refuse` a loop that has kept the gradients of a step that it has not taken."""
        trained = (each for each in self._parameters if each.requires_grad)
        parameter = next((each for each in trained if each.grad is not None and each.grad.any()), None)
        if parameter is None:
            return

        def check(gradient: Tensor) -> None:
            handle.remove()
            if parameter.grad is not None and parameter.grad.any():
                message = (
                    "the loop adds up the gradients of several batches, each of which the job has counted as a step.\n"
                    "  to accumulate gradients, give attach num_microbatches; to skip a batch, clear them"
                )
                refuse(self.error(message))

        handle = parameter.register_hook(check)
        self._handles.append(handle)

    # --- the update ---

    def check_batch(self) -> None:
        """Raise if the gradients come from data that the job does not know."""
        if self._has_backward_without_batch:
            raise StrategyError(
                "the loop trains on a batch that is not the current one of job.shard's loader, so the job can neither "
                "divide nor count it.\n"
                "  loop over that loader itself, without reading ahead, and skip with accelerator.skip_first_batches;\n"
                "  to train on other data, call job.finish() first"
            )

    def check_trained_parameters(self, optimizer: Optimizer) -> None:
        """Raise if they are not those that the strategy was attached to."""
        model = self._loop.model
        parameters = {id(p): p for p in model.parameters()}
        trained = {key for key, parameter in parameters.items() if parameter.requires_grad}
        if len(separate_optimizers(self._loop.optimizer)) > 1:  # a GAN may freeze one model while it updates the other
            trained |= self._names.keys() - {id(parameter) for parameter in optimizer_parameters(optimizer)}
        if trained != self._names.keys():
            new = [name for name, p in model.named_parameters() if id(p) in trained - self._names.keys()]
            frozen = [name for key, name in self._names.items() if key not in trained and name not in new]
            changes = []
            if new:
                changes.append(f"{', '.join(new[:3])} became trainable")
            if frozen:
                changes.append(f"{', '.join(frozen[:3])} became frozen")
            raise self.error(f"{' and '.join(changes)} after attach.\n  call job.finish() and attach again")
        if any(id(parameter) not in parameters for parameter in optimizer_parameters(self._loop.optimizer)):
            raise self.error(
                "parameters that are not in the model were added to the optimizer after attach, "
                "and would not be synchronized.\n"
                "  call job.finish() and attach a module that contains them"
            )

    def check_no_manual_sync(self) -> None:
        """Raise if the loop has all-reduced the gradients itself. Call on all workers."""
        if self._manual_sync is None:
            return
        pace = self._step_hooks.pace
        with nullcontext() if pace is None else pace.paused():  # the first step waits here for the slowest worker
            has_manual_sync = self._manual_sync.detect_manual_sync()
        if has_manual_sync:
            raise self.error(
                "the loop already all-reduces the gradients between backward and step, "
                "so the strategy would do it twice.\n"
                "  remove the loop's all-reduce"
            )

    def before_optimizer_step(self, *, has_closure: bool) -> None:
        """Call right before an optimizer's own `step`."""
        if has_closure:  # its backward communicates inside step(), which would look like the optimizer's doing
            self._is_optimizer_checked = True
        if not self._is_optimizer_checked:
            self._num_collectives = num_collectives_started()

    def after_optimizer_step(self, optimizer: Optimizer, *, has_trained: bool, is_exchanging: bool) -> None:
        """Raise if that step has communicated.

        Args:
            has_trained: Whether the loop has computed any gradients yet.
            is_exchanging: Whether an exchange in the background may have started collectives meanwhile.
        """
        if not (is_exchanging or self._is_optimizer_checked) and num_collectives_started() != self._num_collectives:
            raise self.error(
                f"{type(optimizer).__name__} communicates with other ranks in step(), and so does the strategy.\n"
                "  pass a plain optimizer to attach"
            )
        self._is_optimizer_checked = has_trained and (self._is_optimizer_checked or not is_exchanging)


def _manual_sync_detector(parameters: Sequence[nn.Parameter], ctx: Context) -> ManualGradSyncDetector | None:
    if ctx.num_workers == 1 or ctx.uses_meta_tensors:  # there are no gradients to compare
        return None
    from geartrain.attach.guards.manual_sync import ManualGradSyncDetector

    return ManualGradSyncDetector(parameters, ctx)
