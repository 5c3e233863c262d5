"""Detects loops that clip, replace or drop gradients which the strategy has taken away."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from geartrain.common.torch_compat.introspection import tensor_version


class GradientProbe:
    """Gradients of zeros that stand in for None between backward and the step.

    Clipping silently skips gradients that are None, but it writes to these. A gradient scaler also needs one to
    reach the step, where it can be refused with a reason. All share the memory of the largest one of their type.
    """

    def __init__(self, parameters: Sequence[Tensor]) -> None:
        self._gradients: dict[Tensor, Tensor] = {}
        buffers: dict[tuple[torch.dtype, torch.device], Tensor] = {}
        for parameter in sorted(parameters, key=torch.numel, reverse=True):
            kind = (parameter.dtype, parameter.device)
            if kind in buffers:
                gradient = buffers[kind].view(-1)[: parameter.numel()].view(parameter.shape)
            else:
                gradient = torch.zeros_like(parameter, memory_format=torch.contiguous_format)
                buffers[kind] = gradient
            parameter.grad = gradient
            self._gradients[parameter] = gradient
        self._versions = {parameter: tensor_version(gradient) for parameter, gradient in self._gradients.items()}
        # Another backward pass would accumulate different gradients into the same memory.
        self._handles = [parameter.register_hook(lambda _: self._clear_gradients()) for parameter in parameters]

    def was_changed(self) -> bool:
        """Return whether the loop has written to a gradient, replaced it or set it to None."""
        for parameter, gradient in self._gradients.items():
            if parameter.grad is not gradient or tensor_version(gradient) != self._versions[parameter]:
                return True
        return False

    def remove(self) -> None:
        """Set the gradients to None again, and stop watching."""
        self._clear_gradients()
        for handle in self._handles:
            handle.remove()

    def _clear_gradients(self) -> None:
        for parameter in self._gradients:
            parameter.grad = None
        self._gradients.clear()
