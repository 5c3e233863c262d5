"""Keeps a replica of an elastic job finite between two rounds of `local_sgd`."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import torch
from torch import Tensor, nn

from geartrain.common.torch_compat.introspection import tree_leaves
from geartrain.core.gradients.finite import BufferGuard, is_finite
from geartrain.core.hooks import TrainingLoop


class ReplicaGuard:
    """Removes a non-finite value at once, and remembers it so that the next round rejects this worker's contribution.

    Waiting for the round would be too late: the replica is evaluated, saved and averaged in the meantime.

    Args:
        restart: Sets the weights to the shared model, and clears the state of the inner optimizer.

    Attributes:
        loss: The loss of the current step, if it is known. A loss scaler hides non-finite gradients, but not this.
    """

    def __init__(self, loop: TrainingLoop, parameters: Sequence[nn.Parameter], restart: Callable[[], None]) -> None:
        self._optimizer = loop.optimizer
        self._parameters = parameters
        self._restart = restart
        self._has_failed = False
        self._buffers = BufferGuard(loop.model)
        self.loss: Tensor | None = None

    @torch.no_grad()
    def after_backward(self) -> None:
        """Set the gradients to zero unless they and the loss are finite, and restore damaged buffers."""
        self._buffers.check()
        gradients = [parameter.grad for parameter in self._parameters if parameter.grad is not None]
        losses = [] if self.loss is None else [self.loss]
        self.loss = None
        if not is_finite([*gradients, *losses]):
            self._has_failed = True
            for gradient in gradients:
                gradient.zero_()

    def after_step(self) -> None:
        """Restart from the shared model unless the weights are finite."""
        self._restart_unless_finite(self._parameters)

    def take_failure(self) -> bool:
        """Return whether anything was not finite since the last call, including the inner optimizer's state now."""
        values = tree_leaves(list(self._optimizer.state.values()))
        self._restart_unless_finite([value for value in values if type(value) is Tensor and value.is_floating_point()])
        has_failed = self._has_failed
        self._has_failed = False
        return has_failed

    def _restart_unless_finite(self, tensors: Sequence[Tensor]) -> None:
        if not is_finite(tensors):
            self._has_failed = True
            self._restart()
