"""Reports uses of `Tensor.data`, through which code can change a tensor without advancing its version counter."""

from __future__ import annotations

from contextvars import ContextVar
from typing import Any, Protocol

import torch
from torch import Tensor


def _inherited_attribute() -> Any:
    return Tensor.data  # looked up on each use, because the fake GPU replaces it


class DataObserver(Protocol):
    """Receives the uses of `.data` in one thread."""

    def on_get_data(self, tensor: Tensor, alias: Tensor) -> None:
        """Called when `tensor.data` returns `alias`."""

    def on_set_data(self, tensor: Tensor, value: Tensor) -> None:
        """Called instead of `tensor.data = value`; see `set_data`."""


DATA_OBSERVER: ContextVar[DataObserver | None] = ContextVar("data_observer", default=None)


def get_data(tensor: Tensor) -> Tensor:
    """Return `tensor.data` without telling the observer."""
    alias: Tensor = _inherited_attribute().__get__(tensor)
    return alias


def set_data(tensor: Tensor, value: Tensor) -> None:
    """Assign `tensor.data` without telling the observer."""
    _inherited_attribute().__set__(tensor, value)


def _observed_get(tensor: Tensor) -> Tensor:
    alias = get_data(tensor)
    observer = DATA_OBSERVER.get()
    if observer is not None:
        observer.on_get_data(tensor, alias)
    return alias


def _observed_set(tensor: Tensor, value: Tensor) -> None:
    observer = DATA_OBSERVER.get()
    if observer is None:
        set_data(tensor, value)
    else:
        observer.on_set_data(tensor, value)


def observe_data_attribute(tensor_class: Any) -> None:
    """Make a subclass of `Tensor` report to `DATA_OBSERVER`. In threads without an observer, it behaves as before.

    A `TorchFunctionMode` would see `.data` too, but it slows every operator and turns off fused attention layers.
    """
    if tensor_class is not Tensor and tensor_class.data is _inherited_attribute():
        if hasattr(tensor_class, "_op_dispatcher"):
            _count_foreach_writes_to_dtensors(tensor_class._op_dispatcher)
        tensor_class.data = property(_observed_get, _observed_set)


def _count_foreach_writes_to_dtensors(dispatcher: Any) -> None:
    finish_in_place_operator = dispatcher._dispatch_fast_path_python_tail

    def count_and_finish(operator: Any, args: Any, *rest: Any) -> Any:
        count_foreach_write(operator, args)
        return finish_in_place_operator(operator, args, *rest)

    dispatcher._dispatch_fast_path_python_tail = count_and_finish


def count_foreach_write(operator: Any, args: Any) -> None:
    """Advance the versions of the tensors that an in-place `foreach` operator has written through Python dispatch.

    PyTorch advances them inside the kernel, which has no effect when a dispatch mode or DTensor calls it.
    """
    if args and type(args[0]) is list and isinstance(operator, torch._ops.OpOverload):
        name = operator._schema.name
        if name.startswith("aten::_foreach_") and name.endswith("_"):
            torch.autograd.graph.increment_version(args[0])
