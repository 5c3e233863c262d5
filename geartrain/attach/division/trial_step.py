"""A real step in which this worker computes a trial instead of a share.

The trials of a batch need equal weights, but the job goes on. So the worker has the weights of the first trial from
each forward pass to the end of its backward pass. The strategy, the optimizers and the rest of the loop see the job's.
"""

from __future__ import annotations

from contextlib import ExitStack
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from geartrain.attach.dispatcher import LoopObserver
from geartrain.attach.division.batch_test import TermOutcome, TermTrial
from geartrain.attach.division.loss_terms import loss_terms, weigh_terms
from geartrain.attach.progress import Progress
from geartrain.core.task.dry_run import is_batch_norm
from geartrain.core.task.verification.rehearsal import Conditions, WatchedStep
from geartrain.core.task.verification.split import Trial


def batch_statistics(model: nn.Module) -> list[Tensor]:
    """Return the buffers of batch norm, which trials read like weights, and do not update."""
    return [buffer for module in model.modules() if is_batch_norm(module) for buffer in module.buffers(recurse=False)]


class TrialStep(LoopObserver):
    """Watches the loop's body from now on, until its last update or `end`.

    Args:
        weights: Those of the batch's first trial, in the host's memory. That trial fills the list.
        trial: None if the step only runs eagerly.

    Attributes:
        has_missed_writes: Whether a forward pass has changed those, as by clamping. The job's weights lack that change.
    """

    def __init__(self, progress: Progress, weights: list[Tensor], seed: int, trial: Trial | None = None) -> None:
        dispatcher = self._dispatcher = progress.dispatcher
        self._tensors = [*dispatcher.parameters, *batch_statistics(progress.model)]
        self._weights = weights
        self._factors = trial.factors if isinstance(trial, TermTrial) else ()
        self._denominators: list[float] = []
        self._job_weights: list[Tensor] | None = None  # while they are replaced
        self._waiting = set(dispatcher.optimizers)
        self._loss_scale = 1.0
        self._num_items: float | None = None
        self._outcome: TermOutcome | None = None
        self.has_missed_writes = False
        self._watch = WatchedStep(
            progress.model,
            dispatcher.parameters,
            Conditions.CONSTANT if trial is None else trial.conditions,
            seed=seed,
            is_extra=False,
            is_paused=lambda: dispatcher.is_syncing or (dispatcher.is_updating and self._job_weights is None),
        )

        # Not a method, whose object a copy of the model would copy.
        def before_forward(module: nn.Module, inputs: Any) -> None:
            if self._outcome is None and torch.is_grad_enabled():
                self._use_trial_weights()

        self._hooks = ExitStack()
        for module in progress.model.modules():
            if not isinstance(module, torch.jit.ScriptModule):  # which accepts no hooks
                self._hooks.enter_context(module.register_forward_pre_hook(before_forward))

    def _use_trial_weights(self) -> None:
        if self._job_weights is not None:
            return
        self._job_weights = [parameter.detach().to("cpu", copy=True) for parameter in self._tensors]
        self._weights[:] = self._weights or self._job_weights
        for parameter, value in zip(self._tensors, self._weights, strict=True):
            parameter.data.copy_(value)  # the strategy and autograd do not notice writes through `.data`

    def _use_job_weights(self) -> None:
        job_weights, self._job_weights = self._job_weights, None
        if job_weights is None:
            return
        for parameter, tested, value in zip(self._tensors, self._weights, job_weights, strict=True):
            self.has_missed_writes |= not torch.equal(parameter.detach().cpu(), tested)
            parameter.data.copy_(value)

    @property
    def has_updated(self) -> bool:
        """Whether any optimizer has stepped."""
        return len(self._waiting) < len(self._dispatcher.optimizers)

    def on_items(self, count: float) -> None:
        """Call when the loop reports the items of its loss."""
        self._num_items = count

    def on_loss(self, loss: Tensor) -> None:
        if self._outcome is None:
            self._loss_scale = self._dispatcher.scaling.loop_scale()
            self._watch.recorder.observe(loss)
            terms = loss_terms(loss)
            factors = self._factors[len(self._denominators) :][: len(terms)]
            weigh_terms(terms[: len(factors)], factors, self._hooks)
            self._denominators += [term.denominator for term in terms]

    def after_gradients(self) -> None:
        self._use_job_weights()

    def before_sync(self) -> None:
        self._use_job_weights()

    def before_update(self, optimizer: Optimizer) -> None:
        self._use_job_weights()

    def after_update(self, optimizer: Optimizer) -> None:
        self._waiting.discard(optimizer)
        if not self._waiting and self._watch.can_end:
            self.end()

    def end(self) -> TermOutcome:
        """Return to the conditions of the training. Later calls return the same outcome."""
        if self._outcome is not None:
            return self._outcome
        self._use_job_weights()
        self._hooks.close()
        outcome = self._watch.end(loss_scale=self._loss_scale)
        denominators = set(self._watch.recorder.denominators)  # each pass of the step has had the same batch
        denominator = denominators.pop() if len(denominators) == 1 else None
        self._outcome = TermOutcome(
            summary=outcome.summary, denominator=denominator, denominators=self._denominators, weight=self._num_items
        )
        return self._outcome
