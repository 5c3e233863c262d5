"""Continues a loop on the main node alone, from its current step, after an error in one of our hooks.

    the error    `Fallback.__exit__` decides what the open step is worth, and mutes all hooks. The script runs on
    `settle`     outside of any pass, the job applies a pending mean, leaves the other nodes, and frees its buffers

A step whose gradients cover only this node's share, or come from provisional weights, is void: its update is left out,
and it is computed again on the whole batch. If neither that nor keeping it gives the right model, the error is raised.
"""

from __future__ import annotations

import enum
import gc
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import TracebackType
from typing import Any

import torch
from torch.optim import Optimizer

from geartrain.attach.alone import release_other_machines, say_why_alone
from geartrain.attach.dispatcher import Phase
from geartrain.attach.progress import OpenStep
from geartrain.attach.shield import Shield
from geartrain.attach.steps import StepDriver
from geartrain.common.errors import RunError
from geartrain.core.gradients.backward import optimizer_parameters


class _Fate(enum.Enum):
    """What becomes of the open step.

    Attributes:
        WHOLE: This node has all of its samples, so the loop just goes on.
        EXCHANGED: It has a share, but the gradients so far are those of all nodes. No further ones may follow.
        VOID: It is computed again.
    """

    WHOLE = enum.auto()
    EXCHANGED = enum.auto()
    VOID = enum.auto()


class Fallback(Shield):
    """The shield of a main node with one worker."""

    _error: Exception

    def __init__(self, driver: StepDriver) -> None:
        self._driver = driver
        self._progress = driver.progress
        self._dispatcher = driver.dispatcher
        self._model = driver.progress.model
        self._fate: _Fate | None = None  # from the error until `settle`
        self._updated_step: OpenStep | None = None
        self._refusal: Exception | None = None

    def check(self) -> None:
        node = self._driver.ctx.elastic
        if node is not None and node.failure is not None:
            raise RunError("{}", node.failure)
        if self._refusal is not None and self._dispatcher.has_synced:
            raise self._refusal

    def refuse_after_exchange(self, error: Exception) -> None:
        self._refusal = error  # a void step would lose the gradients that the loop has kept

    # --- the error ---

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> bool:
        if self.is_down or not isinstance(error, Exception) or (fate := self._judge()) is None:
            return False
        self._go_down(error, fate)
        return True

    @contextmanager
    def around_passes(self) -> Iterator[None]:
        try:
            yield
        except torch.OutOfMemoryError as error:  # without our buffers, they may fit
            if self.is_down or self._driver.ctx.elastic is None or self._has_updated or self._judge() is None:
                raise
            self._go_down(error, _Fate.VOID)

    def _go_down(self, error: Exception, fate: _Fate) -> None:
        say_why_alone(error, self._progress.step)
        self.is_down = True
        self._error = error
        self._set_fate(fate)

    @property
    def _has_updated(self) -> bool:
        step = self._progress.open_step
        return step is not None and (self._updated_step is step or self._dispatcher.has_stepped)

    def _judge(self) -> _Fate | None:
        """Return None if the job cannot continue with the right model."""
        dispatcher = self._dispatcher
        plan = self._progress.plan
        node = self._driver.ctx.elastic
        if dispatcher.guard.has_backward_without_batch:
            return None
        if node is None:
            return _Fate.WHOLE
        is_stopping = node.has_left and node.failure is None
        lacks_samples = plan.local_samples is not None or (plan.max_share or plan.batch or 0) < (plan.batch or 0)
        may_be_averaging = not dispatcher.step_hooks.has_one_model and self._has_updated
        if is_stopping or lacks_samples or may_be_averaging:
            return None

        step = self._progress.open_step
        hooks = None if dispatcher.look_ahead is None else dispatcher.look_ahead.hooks
        is_provisional = hooks is not None and hooks.has_pending_mean
        # The loop holds the mean of the previous step, or we may have been applying one.
        if hooks is not None and (hooks.due is not hooks.current or (is_provisional and step is None)):
            return None
        if step is None:
            return _Fate.WHOLE
        is_only_node = node.record is not None and len(node.record.members) == 1
        is_unscaled = dispatcher.is_syncing and dispatcher.scaling.unscales_gradients
        has_whole_batch = is_only_node and step.share.stop - step.share.start == step.share.batch
        if has_whole_batch and not (is_provisional or is_unscaled):
            return _Fate.WHOLE
        if self._has_updated:
            return None if dispatcher.has_unsynced_gradients or dispatcher.is_syncing else _Fate.EXCHANGED
        return _Fate.EXCHANGED if node.failure is None and self._are_gradients_final() else _Fate.VOID

    def _are_gradients_final(self) -> bool:
        dispatcher = self._dispatcher
        if dispatcher.phase is not Phase.SYNCED or not dispatcher.has_synced or dispatcher.scaling.has_overflow:
            return False
        trained = set(dispatcher.parameters)
        return all(parameter.grad is None or parameter in trained for parameter in self._parameters())

    def _parameters(self) -> list[Any]:
        optimizers = self._dispatcher.optimizers
        return [*self._model.parameters(), *(each for part in optimizers for each in optimizer_parameters(part))]

    def _set_fate(self, fate: _Fate) -> None:
        self._fate = fate
        if fate is _Fate.VOID:
            self._progress.hold_attached_state()
            return
        for parameter in self._dispatcher.parameters:
            if not parameter.requires_grad:  # the exchange has given it zeros, with which its weight would decay
                parameter.grad = None

    # --- until `settle` ---

    def on_gradient(self) -> None:
        if self._fate is _Fate.EXCHANGED:
            if self._has_updated:
                raise self._error
            self._set_fate(_Fate.VOID)

    def before_update(self, optimizer: Optimizer, closure: Callable[[], Any] | None) -> Callable[[], Any] | None:
        if closure is None:
            self._allow_or_void_update(optimizer)
            return None

        def run_closure() -> Any:
            loss = closure()  # its backward pass may fail too
            self._allow_or_void_update(optimizer)
            return loss

        return run_closure

    def _allow_or_void_update(self, optimizer: Optimizer) -> None:
        if self._fate is _Fate.VOID:
            optimizer.zero_grad(set_to_none=True)
        elif self.is_down and optimizer in self._dispatcher.optimizers:
            self._dispatcher.begin_own_update()

    def after_update(self, optimizer: Optimizer) -> None:
        if self._fate is _Fate.VOID:
            return
        self._updated_step = self._progress.open_step
        if self.is_down:
            self._dispatcher.end_own_update(optimizer)
            if self._progress.open_step is None:  # the loop never asks the job for a step
                self.settle()

    # --- leaving ---

    def settle(self, *, can_repeat: bool = True) -> bool:
        if self._fate is None:
            return False
        is_void = self._fate is _Fate.VOID
        if is_void and not can_repeat:
            raise self._error
        progress = self._progress
        if is_void:
            self._undo_step()
        elif self._has_updated:
            self._dispatcher.end_own_update(self._dispatcher.optimizers[-1])
        # First, since the other nodes have a part in it.
        self._dispatcher.apply_last_mean()
        self._fate = None
        release_other_machines()
        self._driver.continue_alone()
        if is_void and progress.open_step is not None:
            progress.open_step.share = progress.whole_batch()
        del self._error  # its frames hold the buffers
        gc.collect()
        return is_void

    def _undo_step(self) -> None:
        for parameter in self._parameters():
            parameter.grad = None
        self._progress.restore_attached_state()
