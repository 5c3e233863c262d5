"""Turns dropout off while a model stays in training mode, so that two computations of its output can be compared."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from torch import Tensor
from torch.overrides import TorchFunctionMode

_ATTENTION = "scaled_dot_product_attention"
_ATTENTION_DROPOUT_POSITION = 4
_FUNCTION_NAMES = ("dropout", "dropout1d", "dropout2d", "dropout3d", "alpha_dropout", _ATTENTION)


class DropoutDisabled(TorchFunctionMode):
    """Disables the dropout of `torch.nn.functional` in this thread, inside a `with` block.

    PyTorch suspends a mode inside the functions that it intercepts. Dropout therefore stays on inside
    `nn.MultiheadAttention` and in recomputation during backward, and callers must check whether results are random.

    Example:
        >>> import torch
        >>> with DropoutDisabled():
        ...     torch.nn.functional.dropout(torch.ones(3), p=0.9)
        tensor([1., 1., 1.])
    """

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        name = getattr(func, "__name__", "")
        if name in _FUNCTION_NAMES:
            return _call_without_dropout(name, func, *args, **kwargs)
        return func(*args, **kwargs)


def _call_without_dropout(name: str, function: Callable[..., Tensor], /, *args: Any, **kwargs: Any) -> Any:
    if name != _ATTENTION:
        return args[0] if args else kwargs["input"]
    arguments = list(args)
    if len(arguments) > _ATTENTION_DROPOUT_POSITION:
        arguments[_ATTENTION_DROPOUT_POSITION] = 0.0
    kwargs.pop("dropout_p", None)
    return function(*arguments, **kwargs)
