"""Summarizes the losses and the gradients of a step, whoever runs its passes. It keeps no copy of a gradient."""

from __future__ import annotations

import logging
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
from geartrain.core.model.local_shards import is_dtensor, local_tensor
from geartrain.core.model.projection import project

logger = logging.getLogger(__name__)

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
        self._has_failed = False
        self._nodes: list[Any] = []  # PyTorch keeps none of them alive
        self._handles: list[Any] = []
        self._shards: dict[int, Any] = {}  # the projections of those gradients so far, by the id of their parameter
        for index, parameter in enumerate(parameters):
            group = index * num_groups // len(parameters)
            if is_dtensor(parameter):
                self._handles.append(parameter.register_post_accumulate_grad_hook(partial(self._add_shard, group)))
            else:
                self._nodes.append(gradient_accumulator(parameter))
                self._handles.append(self._nodes[-1].register_prehook(partial(self._add, group)))

    def observe(self, loss: Tensor) -> None:
        """Call before the backward pass of `loss`."""
        if not self._handles:  # it is closed
            return
        self._loss += loss.item()
        self.denominators.append(loss_denominator(loss))

    def add_result(self, loss: Tensor, parameters: Sequence[nn.Parameter]) -> None:
        """After `close`, record passes that have ended, from the `.grad` of the same `parameters`."""
        self._loss += loss.item()
        for index, parameter in enumerate(parameters):
            self._add(index * len(self._projections) // len(parameters), [parameter.grad])

    def _add(self, group: int, gradients: Sequence[Tensor | None]) -> None:
        if (gradient := gradients[0]) is not None:
            self._add_projections(group, self._project(gradient))

    def _add_shard(self, group: int, parameter: Tensor) -> None:
        """FSDP adds to `.grad` itself, and calls only this kind of hook."""
        if parameter.grad is not None:
            before = self._shards.get(id(parameter), 0.0)
            self._shards[id(parameter)] = self._project(parameter.grad)
            self._add_projections(group, self._shards[id(parameter)] - before)

    def _project(self, gradient: Tensor) -> Any:
        """An error here would be raised by the script's own `backward`."""
        try:
            with without_dispatch_modes():
                return np.array(project([local_tensor(gradient).to_dense()], _NUM_PROJECTIONS).values)
        except RuntimeError as error:
            logger.info("A test could not summarize a gradient: %r", error)
            self._has_failed = True
            return 0.0

    def _add_projections(self, group: int, values: Any) -> None:
        self._has_gradient = True
        with np.errstate(invalid="ignore"):
            self._projections[group] += values
        self.seconds = time.perf_counter() - self._begin  # a projection has waited for the device

    def close(self) -> None:
        """Ignore all further passes."""
        while self._handles:
            self._handles.pop().remove()
        self._nodes = []

    def summary(self, *, loss_scale: float = 1.0, has_16_bits: bool) -> StepSummary | None:
        """Return None if there was no gradient to read. `loss_scale` is that of a `GradScaler`."""
        if self._has_failed or not self._has_gradient:
            return None
        projections = tuple(map(tuple, (self._projections / loss_scale).tolist()))
        loss = self._loss / loss_scale
        # A mean over no tokens is not a number, although its gradient is zero.
        return StepSummary(projections=projections, loss=loss if math.isfinite(loss) else 0.0, has_16_bits=has_16_bits)


def gradient_accumulator(parameter: nn.Parameter) -> Any:
    """Return the autograd node that adds to `.grad`. A GAN may have frozen the parameter for the moment."""
    requires_grad = parameter.requires_grad
    node = get_gradient_edge(parameter.requires_grad_(True)).node
    parameter.requires_grad_(requires_grad)
    return node
