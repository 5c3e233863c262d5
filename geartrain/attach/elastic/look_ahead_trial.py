"""Tries a provisional step on this node, before `auto` may choose look-ahead for the job."""

from __future__ import annotations

import weakref

from torch.optim import Optimizer

from geartrain.attach.choice import ChoosesStrategy
from geartrain.attach.dispatcher import HookDispatcher, LoopObserver
from geartrain.core.elastic import ElasticNode
from geartrain.core.optim.provisional_step import passes_provisional_step


class LookAheadTrial(LoopObserver):
    """It follows each optimizer's first update beside another node, when its state exists and the passes have run."""

    def __init__(self, node: ElasticNode, dispatcher: HookDispatcher) -> None:
        self._node = node
        self._dispatcher = dispatcher
        self._results: dict[Optimizer, bool] = {}
        self._hooks = weakref.ref(dispatcher.step_hooks)  # others replace them when parameters are unfrozen

    @property
    def has_passed(self) -> bool:
        """Whether all optimizers have taken their provisional step."""
        is_current = self._hooks() is self._dispatcher.step_hooks
        return is_current and all(self._results.get(optimizer, False) for optimizer in self._dispatcher.optimizers)

    def after_update(self, optimizer: Optimizer) -> None:
        dispatcher = self._dispatcher
        hooks = dispatcher.step_hooks
        if self._hooks() is not hooks:
            self._hooks = weakref.ref(hooks)
            self._results.clear()
        record = self._node.record
        if optimizer in self._results or record is None or len(record.members) == 1:
            return
        if not isinstance(hooks, ChoosesStrategy) or dispatcher.scaling.has_overflow:
            return
        self._results[optimizer] = hooks.allows_look_ahead and self._try(optimizer)
        dispatcher.restart_timer()

    def _try(self, optimizer: Optimizer) -> bool:
        with self._dispatcher.trying_update():
            return passes_provisional_step(optimizer, self._dispatcher.strategy_loop.model)
