"""Recording of a meta-tensor model's backward pass, which the simulator replays on every rank and step.

A backward pass takes on the order of ten milliseconds of real time. On meta tensors it depends only on the batch size
and the gradient state, so it is recorded once per key:

    key       = (batch size, for each parameter: requires a gradient?, already has one?)
    recording = (operator costs, parameter whose gradient is then ready), ..., remaining operator costs

A replay adds the same simulated time and calls the same hooks in the same order. Strategy code still runs on every
rank, so its communication may depend on the rank, on randomness and on arrival order.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn

from geartrain.common.compute_accounting import OpCostSequence, is_op_timing_paused, redirect_op_costs_to
from geartrain.common.op_cost import OpCost
from geartrain.common.torch_compat import DispatchMode, without_dispatch_modes
from geartrain.simulator.capture.copy_cost import add_copy_cost
from geartrain.simulator.capture.op_cost import ZERO_COST, OpCostCache

GradState = tuple[bool, bool]
"""A parameter's `(requires_grad, has a gradient)` flags."""


@dataclass(frozen=True)
class RecordedBackwardCosts:
    """The operator costs and gradient order of a backward pass, for the simulator to replay.

    Attributes:
        grad_events: Operator costs, each with the index of the parameter whose gradient is ready afterwards.
        costs_after_last_grad: Operator costs after the last gradient.
    """

    grad_events: tuple[tuple[OpCostSequence, int], ...]
    costs_after_last_grad: OpCostSequence


class BackwardCostRecorder(DispatchMode):
    """Dispatch mode that records a backward pass as operator costs and the points at which gradients are ready.

    Costs added with `add_op_time` are recorded too. Other dispatch modes do not see the operators.
    """

    def __init__(self) -> None:
        super().__init__()
        self._costs = OpCostCache()
        self._grad_events: list[tuple[OpCostSequence, int]] = []
        self._pending: list[OpCost] = []

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        with without_dispatch_modes():
            result = func(*args, **(kwargs or {}))
        op_cost = self._costs(func, args, kwargs, result)
        if op_cost is not ZERO_COST and not is_op_timing_paused():
            self._pending.append(op_cost)
        return result

    def add_op_time(self, op_cost: OpCost) -> None:
        self._pending.append(op_cost)

    def add_copy_time(self, target: Tensor, source: Tensor) -> None:
        add_copy_cost(self, target, source)

    def add_op_times(self, op_costs: OpCostSequence) -> None:
        self._pending += op_costs.items

    def on_grad_ready(self, position: int) -> None:
        """Record that the gradient of parameter `position` is ready."""
        self._grad_events.append((self._take_pending_costs(), position))

    def finish(self) -> RecordedBackwardCosts:
        """Return the recorded backward pass."""
        return RecordedBackwardCosts(tuple(self._grad_events), self._take_pending_costs())

    def _take_pending_costs(self) -> OpCostSequence:
        op_costs = OpCostSequence(tuple(self._pending))
        self._pending = []
        return op_costs


def record_backward_costs(
    model: nn.Module, states: Sequence[GradState], forward: Callable[[], Tensor]
) -> RecordedBackwardCosts:
    """Record the operator costs and gradient order of a backward pass. This modifies `model`, so pass a spare copy.

    Args:
        model: Model on the meta device.
        states: Gradient state to set on each parameter.
        forward: Callable that runs the model and returns the loss.
    """
    recorder = BackwardCostRecorder()
    for position, (parameter, (requires_grad, has_gradient)) in enumerate(zip(model.parameters(), states, strict=True)):
        parameter.requires_grad_(requires_grad)
        parameter.grad = parameter.new_empty(parameter.shape) if has_gradient else None
        if requires_grad:
            parameter.register_post_accumulate_grad_hook(lambda _, position=position: recorder.on_grad_ready(position))
    with torch.enable_grad():  # the caller is inside a backward pass, where grad mode is off
        with redirect_op_costs_to(None):
            loss = forward()
        with redirect_op_costs_to(recorder), recorder:
            loss.backward()
    return recorder.finish()
