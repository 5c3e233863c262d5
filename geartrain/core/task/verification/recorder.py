"""Summarizes the losses and the gradients of a step, whoever runs its passes. It keeps no copy of a gradient."""

from __future__ import annotations

import math
import time
from collections.abc import Sequence
from functools import partial
from typing import Any

import numpy as np
from torch import Tensor, nn
from torch.autograd.graph import get_gradient_edge

from geartrain.common.sharing import StepSummary
from geartrain.common.torch_compat import without_dispatch_modes
from geartrain.common.torch_compat.autograd_graph import loss_denominator
from geartrain.core.model.projection import project

_NUM_PROJECTIONS = 16
_MAX_GROUPS = 16  # a summary travels in the job's record


class StepRecorder:
    """Sees each gradient on its way into `.grad`, after any hooks have scaled it, until `close`.

    Attributes:
        denominators: For each observed loss, what it divides by, or None if its graph does not show that.
        seconds: The time until the last gradient.
    """

    def __init__(self, parameters: Sequence[nn.Parameter]) -> None:
        num_groups = min(len(parameters), _MAX_GROUPS)
        self._projections = np.zeros((num_groups, _NUM_PROJECTIONS))
        self._loss = 0.0
        self._has_gradient = False
        self.denominators: list[float | None] = []
        self._begin = time.perf_counter()
        self.seconds = 0.0
        self._nodes = [_accumulator(parameter) for parameter in parameters]  # PyTorch keeps none of them alive
        self._handles = [
            node.register_prehook(partial(self._add, index * num_groups // len(parameters)))
            for index, node in enumerate(self._nodes)
        ]

    def observe(self, loss: Tensor) -> None:
        """Call before the backward pass of `loss`."""
        self._loss += loss.item()
        self.denominators.append(loss_denominator(loss))

    def _add(self, group: int, gradients: Sequence[Tensor | None]) -> None:
        if (gradient := gradients[0]) is None:
            return
        self._has_gradient = True
        with without_dispatch_modes(), np.errstate(invalid="ignore"):
            self._projections[group] += project([gradient.to_dense()], _NUM_PROJECTIONS).values
        self.seconds = time.perf_counter() - self._begin  # that has waited for the device

    def close(self) -> None:
        """Ignore all further passes."""
        while self._handles:
            self._handles.pop().remove()
        self._nodes = []

    def summary(self, *, loss_scale: float = 1.0, has_16_bits: bool) -> StepSummary | None:
        """Return None if there was no gradient. `loss_scale` is that of a `GradScaler`."""
        if not self._has_gradient:
            return None
        projections = tuple(map(tuple, (self._projections / loss_scale).tolist()))
        loss = self._loss / loss_scale
        # A mean over no tokens is not a number, although its gradient is zero.
        return StepSummary(projections=projections, loss=loss if math.isfinite(loss) else 0.0, has_16_bits=has_16_bits)


def _accumulator(parameter: nn.Parameter) -> Any:
    """A GAN may have frozen the parameter for the moment."""
    requires_grad = parameter.requires_grad
    node = get_gradient_edge(parameter.requires_grad_(True)).node
    parameter.requires_grad_(requires_grad)
    return node
