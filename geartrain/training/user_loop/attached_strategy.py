"""The object through which a user's loop calls its strategy."""

from __future__ import annotations

from typing import Any

from torch import Tensor

from geartrain.common.errors import StrategyError
from geartrain.training.core.hooks import StepHooks
from geartrain.training.user_loop.elastic_loop import ElasticUserLoop
from geartrain.training.user_loop.loaded_weights import LoadedWeights

_STEP_KEY = "step of the job"
_NODE_KEY = "elastic job"
_SKIPPED_KEY = "skipped steps"


class AttachedStrategy:
    """The methods of `StepHooks` that a user's loop calls. After the `attach` block they raise `StrategyError`.

    Other attributes, such as AdaScale's `progress`, are read from `step_hooks`.

    Attributes:
        shared: The objects that were given to `share`.
        has_read_step: Whether the loop has looked at `step`.
        num_skipped: The steps that this worker has skipped since its last one, and that its schedulers still lack.
    """

    def __init__(
        self, step_hooks: StepHooks, loaded_weights: LoadedWeights, elastic_loop: ElasticUserLoop | None = None
    ) -> None:
        self.step_hooks = step_hooks
        self.is_attached = True
        self._loaded_weights = loaded_weights
        self._elastic_loop = elastic_loop
        self._step = 0
        self.shared: list[Any] = [] if elastic_loop is None else elastic_loop.shared
        self.has_read_step = False
        self.num_skipped = 0

    def __getattr__(self, name: str) -> Any:
        # `self.step_hooks` would recurse on the empty object that `copy` creates.
        return getattr(super().__getattribute__("step_hooks"), name)

    @property
    def step(self) -> int:
        """The number of steps since `attach`, or in an elastic job those of the job.

        It jumps when this node joins, and with `period_seconds` over the steps for which this worker has no time.
        """
        self.has_read_step = True
        return self._step if self._elastic_loop is None else self._elastic_loop.step

    @step.setter
    def step(self, value: int) -> None:
        self._step = value
        if self._elastic_loop is not None:
            self._elastic_loop.step = value

    def share(self, *objects: Any) -> None:
        """Send the `state_dict()` of these objects, such as schedulers, to nodes that join. Call before the first step.

        Schedulers are also stepped for the steps that this worker skips.
        """
        self.shared.extend(objects)

    def end_step(self) -> None:
        """Count a step. The hooks of `attach` call this."""
        self._step += 1
        if self._elastic_loop is not None:
            self._elastic_loop.end_step()

    def observe(self, loss: Tensor) -> None:
        """Pass this worker's mean loss, once per step, to a strategy that adapts to it."""
        self._check_attached()
        self.step_hooks.observe(loss)

    def state_dict(self) -> dict[str, Any]:
        """Return the strategy's state on this worker. Call between steps."""
        self._check_attached()
        state = self.step_hooks.state_dict()
        if self._elastic_loop is None and self.step_hooks.pace is None:
            return state
        if self._elastic_loop is not None:
            state = {**state, _NODE_KEY: self._elastic_loop.node.state_dict()}
        return {**state, _STEP_KEY: self.step, _SKIPPED_KEY: self.num_skipped}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the result of `state_dict`."""
        self._check_attached()
        self._loaded_weights.has_loaded_state = True
        state = dict(state)
        self.step = state.pop(_STEP_KEY, self.step)
        self.num_skipped = state.pop(_SKIPPED_KEY, 0)
        node_state = state.pop(_NODE_KEY, {})
        if self._elastic_loop is not None:
            self._elastic_loop.node.load_state_dict(node_state)
        self.step_hooks.load_state_dict(state)

    def _check_attached(self) -> None:
        if not self.is_attached:  # the call would hang or do nothing
            raise StrategyError("the attach block has ended; call this inside the block")
