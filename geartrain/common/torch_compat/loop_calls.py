"""Observes calls in the body of a training loop for which PyTorch has no hooks."""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass
from functools import wraps
from typing import Any

import torch
from torch import Tensor
from torch.utils.data import DataLoader


@dataclass(frozen=True)
class ClipCall:
    """A call of `clip_grad_norm_`, or of `clip_grad_value_` if `norm_type` is None."""

    parameters: list[Tensor]
    limit: float
    norm_type: float | None

    def __str__(self) -> str:
        return f"{'value' if self.norm_type is None else 'norm'} {self.limit:g}"


class LoopCallHooks:
    """Reports calls from all threads, until `remove` is called.

    Args:
        on_backward: Gets the loss, before its backward pass.
        around_clip: Returns the context in which the gradients are clipped.
    """

    def __init__(
        self, on_backward: Callable[[Tensor], None], around_clip: Callable[[ClipCall], AbstractContextManager[None]]
    ) -> None:
        self._originals: list[tuple[Any, str, Any]] = []
        last_norm = threading.local()

        def backward(original: Any, tensors: Any, *args: Any, **kwargs: Any) -> Any:
            if isinstance(tensors, Tensor) and tensors.ndim == 0:
                on_backward(tensors)
            return original(tensors, *args, **kwargs)

        def total_norm(original: Any, tensors: Any, norm_type: Any = 2.0, *args: Any, **kwargs: Any) -> Any:
            tensors = _as_list(tensors)
            last_norm.type = float(norm_type)
            last_norm.tensor_ids = {id(tensor) for tensor in tensors}
            return original(tensors, norm_type, *args, **kwargs)

        def clip_norm(original: Any, parameters: Any, max_norm: Any, *args: Any, **kwargs: Any) -> Any:
            parameters = _as_list(parameters)
            gradient_ids = {id(parameter.grad) for parameter in parameters if parameter.grad is not None}
            if vars(last_norm).get("tensor_ids") != gradient_ids:  # the norm is not that of these gradients
                return original(parameters, max_norm, *args, **kwargs)
            with around_clip(ClipCall(parameters, float(max_norm), last_norm.type)):
                return original(parameters, max_norm, *args, **kwargs)

        def clip_value(original: Any, parameters: Any, clip_value: Any, *args: Any, **kwargs: Any) -> Any:
            call = ClipCall(_as_list(parameters), float(clip_value), None)
            with around_clip(call):
                return original(call.parameters, clip_value, *args, **kwargs)

        self._observe(torch.autograd, "backward", backward)
        # `clip_grad_norm_` calls these two, even if a script has imported it by name.
        self._observe(sys.modules["torch.nn.utils.clip_grad"], "_get_total_norm", total_norm)
        self._observe(sys.modules["torch.nn.utils.clip_grad"], "_clip_grads_with_norm_", clip_norm)
        # Accelerate calls them by their public names.
        self._observe(torch.nn.utils, "get_total_norm", total_norm)
        self._observe(torch.nn.utils, "clip_grads_with_norm_", clip_norm)
        self._observe(torch.nn.utils, "clip_grad_value_", clip_value)

    def _observe(self, module: Any, name: str, observer: Callable[..., Any]) -> None:
        original = getattr(module, name)

        @wraps(original)
        def observed(*args: Any, **kwargs: Any) -> Any:
            if torch.compiler.is_compiling():
                return original(*args, **kwargs)
            return observer(original, *args, **kwargs)

        self._originals.append((module, name, original))
        setattr(module, name, observed)

    def remove(self) -> None:
        """Restore PyTorch's functions."""
        for module, name, original in self._originals:
            setattr(module, name, original)


def _as_list(parameters: Any) -> list[Tensor]:
    return [parameters] if isinstance(parameters, Tensor) else list(parameters)


def stop_persistent_workers(loader: DataLoader[Any]) -> None:
    """End the processes that `loader` keeps between epochs, if it has any."""
    iterator: Any = loader._iterator
    if iterator is not None:
        iterator._shutdown_workers()
