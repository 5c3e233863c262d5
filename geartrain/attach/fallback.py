"""Continues a loop on the main node alone, from its current step, after an error in one of our hooks.

    the error    `Fallback.__exit__` decides what the open step is worth, and mutes all hooks. The script runs on
    `settle`     outside of any pass, the job applies a pending mean, leaves the other nodes, and frees its buffers

A step whose gradients cover only this node's share, or come from provisional weights, is void: its update is left out,
and it is computed again on the whole batch. If neither that nor keeping it gives the right model, the error is raised.
With look-ahead, the loop's update is that of the previous step. If it is left out, `settle` applies that step's mean.
"""

from __future__ import annotations

import enum
import gc
import logging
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
from geartrain.common.errors import RunError, describe_error
from geartrain.core.gradients.backward import optimizer_parameters

logger = logging.getLogger(__name__)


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
        self._updated_optimizer: Optimizer | None = None  # the last one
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
        self.is_down = True
        self._error = error
        self._set_fate(fate)
        self._announce(is_void=fate is _Fate.VOID)

    def _announce(self, *, is_void: bool) -> None:
        say_why_alone(self._error, self._progress.step)

    @property
    def _has_updated(self) -> bool:
        step = self._progress.open_step
        return step is not None and (self._updated_step is step or self._dispatcher.has_stepped)

    @property
    def _holds_earlier_mean(self) -> bool:
        """Whether the loop is between a look-ahead exchange and the end of its update."""
        look_ahead = self._dispatcher.look_ahead
        return look_ahead is not None and look_ahead.hooks.due is not look_ahead.hooks.current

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
        if hooks is not None and (hooks.is_half_updated or (step is None and self._holds_earlier_mean)):
            return None
        if step is None:
            return _Fate.WHOLE
        is_only_worker = node.record is not None and len(node.record.members) == self._driver.ctx.num_workers == 1
        is_unscaled = dispatcher.is_syncing and dispatcher.scaling.unscales_gradients
        has_whole_batch = is_only_worker and step.share.stop - step.share.start == step.share.batch
        if has_whole_batch and not (is_provisional or is_unscaled):
            return _Fate.WHOLE
        if self._has_updated:
            return None if dispatcher.has_unsynced_gradients or dispatcher.is_syncing else _Fate.EXCHANGED
        return _Fate.EXCHANGED if node.failure is None and self._are_gradients_final() else _Fate.VOID

    def _are_gradients_final(self) -> bool:
        dispatcher = self._dispatcher
        is_synced = dispatcher.phase in (Phase.SYNCED, Phase.UPDATING) and dispatcher.has_synced
        if not is_synced or dispatcher.scaling.has_overflow:
            return False
        trained = set(dispatcher.parameters)
        return all(parameter.grad is None or parameter in trained for parameter in self._parameters())

    def _parameters(self) -> list[Any]:
        optimizers = self._dispatcher.optimizers
        return [*self._model.parameters(), *(each for part in optimizers for each in optimizer_parameters(part))]

    def _set_fate(self, fate: _Fate) -> None:
        self._fate = fate
        look_ahead = self._dispatcher.look_ahead
        if fate is _Fate.VOID:
            self._progress.hold_attached_state()
            if look_ahead is not None:
                look_ahead.take_back_step()
            return
        self._complete_update()
        for parameter in self._dispatcher.parameters:
            if not parameter.requires_grad:  # the exchange has given it zeros, with which its weight would decay
                parameter.grad = None

    def _complete_update(self) -> None:
        """Look-ahead needs the options of an update, before a scheduler changes them."""
        look_ahead = self._dispatcher.look_ahead
        if look_ahead is not None and self._has_updated and self._updated_optimizer in self._dispatcher.optimizers:
            look_ahead.complete_update(self._updated_optimizer)

    # --- until `settle` ---

    def on_gradient(self) -> None:
        if self._fate is _Fate.EXCHANGED:
            if self._has_updated or self._holds_earlier_mean:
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
            self._dispatcher.begin_own_update(optimizer)

    def after_update(self, optimizer: Optimizer) -> None:
        if self._fate is _Fate.VOID:
            return
        self._updated_step = self._progress.open_step
        self._updated_optimizer = optimizer
        if self.is_down:
            self._complete_update()
            self._dispatcher.end_own_update(optimizer)
            if self._progress.open_step is None:  # the loop never asks the job for a step
                self.settle()

    # --- leaving ---

    def settle(self, *, can_repeat: bool = True) -> bool:
        if self._fate is None:
            return False
        if self._holds_earlier_mean and not self._has_updated:  # the two means must be applied in their order
            self._set_fate(_Fate.VOID)
        is_void = self._fate is _Fate.VOID
        if is_void and not can_repeat:
            raise self._error
        if is_void:
            self._undo_step()
        elif self._has_updated:
            self._dispatcher.end_own_update(self._dispatcher.optimizers[-1])
        self._fate = None
        self._leave(is_void=is_void)
        if is_void:
            self._driver.renew_share()
        del self._error  # its frames hold the buffers
        gc.collect()
        return is_void

    def _leave(self, *, is_void: bool) -> None:
        self._apply_last_mean()  # first, since the other nodes have a part in it
        release_other_machines()
        self._driver.continue_alone()

    def _apply_last_mean(self) -> None:
        look_ahead = self._dispatcher.look_ahead
        if look_ahead is None:
            return
        try:
            look_ahead.hooks.after_step()
            if self._driver.ctx.num_workers > 1:
                look_ahead.hooks.stop_alone()
            look_ahead.apply_last_mean()
        except Exception as error:  # the first error may have been in this very exchange
            if look_ahead.hooks.is_half_updated:
                raise
            logger.warning("The batch of step %d is lost (%s)", self._progress.step, describe_error(error))

    def _undo_step(self) -> None:
        for parameter in self._parameters():
            parameter.grad = None
        self._progress.restore_attached_state()
