"""Detects loops that use, replace or drop gradients which the strategy has taken away."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from geartrain.common.torch_compat import tree_map

_METADATA_FUNCTIONS = ("__get__", "size", "numel", "dim", "untyped_storage")


class _WatchedGradient(Tensor):
    """Notes any use of its values. The version counter would miss `grad.data`, and a norm that decides on clipping."""

    was_used = False

    @classmethod
    def __torch_function__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        call_as_plain_tensor: Any = Tensor.__torch_function__
        result = call_as_plain_tensor(func, (Tensor,), args, kwargs)
        if isinstance(result, Tensor) or func.__name__ not in _METADATA_FUNCTIONS:
            tree_map(_mark_used, (args, kwargs))
        return result


def _mark_used(argument: Any) -> None:
    if isinstance(argument, _WatchedGradient):
        argument.was_used = True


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
            if type(gradient) is Tensor:
                gradient = gradient.as_subclass(_WatchedGradient)
            parameter.grad = gradient
            self._gradients[parameter] = gradient
        # Another backward pass would accumulate different gradients into the same memory.
        self._handles = [parameter.register_hook(lambda _: self._clear_gradients()) for parameter in parameters]

    def was_used(self) -> bool:
        """Return whether the loop has read or written a gradient, replaced it or set it to None."""
        for parameter, gradient in self._gradients.items():
            if parameter.grad is not gradient or (isinstance(gradient, _WatchedGradient) and gradient.was_used):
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
