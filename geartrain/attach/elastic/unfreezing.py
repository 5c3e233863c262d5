"""Keeps an elastic job going when its script unfreezes or freezes parameters, or adds a group to its optimizer.

    the main node   attaches the strategy again, and dismisses the others. A step that they have begun is void
    another node    never follows its own script in this. It drops out, and gets the main node's choice with the state

So a node that joins late trains the right parameters, although it has skipped the code that unfreezes them.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from geartrain.attach.elastic.void_iteration import VoidIteration
from geartrain.attach.progress import Progress
from geartrain.attach.trained_parameters import TrainedParameters, ignore_repeated_groups
from geartrain.common.errors import RunError
from geartrain.core.elastic import ElasticNode
from geartrain.core.strategy import Strategy

# Each change costs the other nodes a download. Chosen, not measured.
_MIN_STEPS_BETWEEN_CHANGES = 10
_MAX_QUICK_CHANGES = 5  # in a row


class Unfreezing:
    """All workers of a node call its methods at the same points.

    Args:
        strategy: The one to attach again, or None if that would lose some of its state.
        reopen_step: Gives the open step a new share.
    """

    def __init__(
        self, node: ElasticNode, progress: Progress, strategy: Strategy | None, reopen_step: Callable[[], None]
    ) -> None:
        self._node = node
        self._progress = progress
        self._dispatcher = progress.dispatcher
        self._strategy = strategy
        self._reopen_step = reopen_step
        self.trained = TrainedParameters(progress.model, self._dispatcher.optimizers)
        self._last_step = 0
        self._num_quick_changes = 0

    @property
    def has_changed(self) -> bool:
        """See `TrainedParameters`."""
        return self.trained.has_changed

    def between_steps(self) -> None:
        """Call before the node begins a step. A main node needs no strategy for as long as it stays alone."""
        record = self._node.record
        if self._node.is_solo and record is not None and not record.joining:
            return
        if self.has_changed and self._node.is_main:
            self._follow_script()
        elif self.has_changed:
            self._node.drop_out()

    def before_gradients(self) -> None:
        """Call within a step, before the strategy sees any further gradient."""
        if not self.has_changed:
            return
        if not self._node.is_main:
            self._node.drop_out()
            return
        self._check_strategy()
        if self._progress.open_step is None or not self._dispatcher.is_before_exchange:
            raise self._error("in the middle of a step", "do that before the step's first backward pass")

        def repeat_step() -> bool:
            with self._dispatcher.shield:
                self._follow_script()
                self._reopen_step()
            return True

        VoidIteration(self._progress, repeat_step)

    def _error(self, when: str, remedy: str) -> RunError:
        return RunError("{} {}.\n  {}", self.trained.describe_change(), when, remedy)

    def _check_strategy(self) -> None:
        if self._strategy is None:
            raise self._error("during the training", "use auto or ddp, or train each phase in a run of its own")

    def _follow_script(self) -> None:
        self._check_strategy()
        is_quick = self._progress.step < self._last_step + _MIN_STEPS_BETWEEN_CHANGES
        self._num_quick_changes = self._num_quick_changes + 1 if is_quick else 0
        self._last_step = self._progress.step
        if self._num_quick_changes > _MAX_QUICK_CHANGES:
            raise self._error("after only a few steps, again and again", "change the trained parameters less often")
        for optimizer in self._dispatcher.optimizers:
            ignore_repeated_groups(optimizer)
        self.trained.state_dict()  # it raises now, and not once a node asks for it
        self._attach_again()

    def follow_main_node(self, state: dict[str, Any]) -> None:
        """Call before the rest of a download is loaded, with the main node's `TrainedParameters.state_dict`."""
        self.trained.load_state_dict(state)
        if self.has_changed:
            self._attach_again()

    def _attach_again(self) -> None:
        assert self._strategy is not None, "the main node has checked that"
        self._node.release_strategies()
        self.trained.accept()
        self._dispatcher.replace_strategy(self._strategy, self.trained.parameters)
