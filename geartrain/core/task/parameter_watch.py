"""Notices when a task's own code writes to parameters or changes their `requires_grad`.

No value is read, so the host never waits for the device. An in-place operator advances the version counter of its
tensor. `p.data` has a counter of its own, so the tensors that it returns are watched too, as are assignments to it.
Writes through NumPy, or through a `.data` that was taken before the watch began, are not seen.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any, Protocol

import torch
from torch import Tensor, nn

from geartrain.common.torch_compat.data_attribute import DATA_OBSERVER, get_data, observe_data_attribute, set_data
from geartrain.common.torch_compat.introspection import tensor_version


class ForwardGuard(Protocol):
    """Decides what a forward pass may do to parameters; see `ParameterGuard`."""

    def forward(self, model: nn.Module) -> AbstractContextManager[None]: ...

    def recomputed_block(self, block: nn.Module) -> AbstractContextManager[None]: ...


FORWARD_GUARD: ContextVar[ForwardGuard | None] = ContextVar("forward_guard", default=None)
"""The guard of the training step that this thread is running."""


def guarded_forward(model: nn.Module) -> AbstractContextManager[None]:
    """Return the context in which to run the task's loss function. It does nothing outside a training step."""
    guard = FORWARD_GUARD.get()
    return nullcontext() if guard is None else guard.forward(model)


def guarded_recomputed_block(block: nn.Module) -> AbstractContextManager[None]:
    """Return the context in which to run a block whose forward pass will be repeated during backward."""
    guard = FORWARD_GUARD.get()
    return nullcontext() if guard is None else guard.recomputed_block(block)


@dataclass(frozen=True)
class ParameterSlot:
    """The place of a parameter in a model. FSDP puts different tensors there during a step."""

    name: str
    module: nn.Module
    attribute: str

    @classmethod
    def find(cls, model: nn.Module, name: str) -> ParameterSlot:
        """Return the place of the named parameter of `model`."""
        path, _, attribute = name.rpartition(".")
        return cls(name, model.get_submodule(path), attribute)


def list_parameter_slots(model: nn.Module) -> list[ParameterSlot]:
    """Return the places of the model's parameters. A tied parameter goes by its first name."""
    slots = []
    for name, parameter in model.named_parameters():
        slot = ParameterSlot.find(model, name)
        if isinstance(slot.module, nn.RNNBase) and parameter.is_cuda:
            continue  # its forward pass may move the weights into one buffer for cuDNN, which counts as a write
        slots.append(slot)
    return slots


def renormalized_embeddings(model: nn.Module) -> set[str]:
    """Return the names of the weights that `Embedding(max_norm=...)` rescales in place when it looks them up."""
    weights = set()
    for module in model.modules():
        if isinstance(module, nn.Embedding | nn.EmbeddingBag) and module.max_norm is not None:
            weights.add(module.weight)
    return {name for name, parameter in model.named_parameters() if parameter in weights}


def _is_sharded(tensor: Tensor) -> bool:
    return type(tensor) is not nn.Parameter and hasattr(tensor, "to_local")


def _version(tensor: Any) -> int:
    if not _is_sharded(tensor):
        return tensor_version(tensor)
    with torch.no_grad():  # the local shard has a counter of its own
        return tensor_version(tensor) + tensor_version(tensor.to_local())


@dataclass(eq=False, slots=True)
class WatchedParameter:
    """A parameter, with its state when the watch began.

    Attributes:
        aliases: The tensors that `.data` has returned, each with its version at that time.
        memory: Its data before the first assignment to `.data`, or None if there was none.
    """

    slot: ParameterSlot
    tensor: Tensor
    version: int
    required_grad: bool
    aliases: list[tuple[Tensor, int]] = field(default_factory=list)
    memory: Tensor | None = None

    def was_rebound(self) -> bool:
        """Return whether an assignment to `.data` has left the parameter in other memory."""
        if self.memory is None:
            return False
        return _is_sharded(self.tensor) or self.tensor.data_ptr() != self.memory.data_ptr()

    def was_written(self) -> bool:
        """Return whether the parameter was modified in place, moved to other memory or replaced in its module."""
        if _version(self.tensor) != self.version or self.was_rebound():
            return True
        for alias, version in self.aliases:
            if _version(alias) != version:
                return True
        current = getattr(self.slot.module, self.slot.attribute, self.tensor)
        # FSDP itself swaps shards and gathered parameters.
        return current is not self.tensor and not _is_sharded(current) and not _is_sharded(self.tensor)


class ParameterWatch:
    """Records what this thread does to some parameters while `active`. Watches can be nested.

    Args:
        copies_into_shards: Turn an assignment to the `.data` of a DTensor, which PyTorch ignores, into a copy.
    """

    def __init__(self, slots: Iterable[ParameterSlot], *, copies_into_shards: bool = False) -> None:
        self._copies_into_shards = copies_into_shards
        self._watched: dict[int, WatchedParameter] = {}
        self._outer: ParameterWatch | None = None
        self.add(slots)

    @property
    def parameters(self) -> Iterable[WatchedParameter]:
        """The watched parameters."""
        return self._watched.values()

    def add(self, slots: Iterable[ParameterSlot]) -> None:
        """Watch the tensors that are in `slots` now."""
        for slot in slots:
            tensor = getattr(slot.module, slot.attribute, None)
            if tensor is not None and id(tensor) not in self._watched:
                observe_data_attribute(type(tensor))
                self._watched[id(tensor)] = WatchedParameter(slot, tensor, _version(tensor), tensor.requires_grad)

    @contextmanager
    def active(self) -> Iterator[None]:
        """Record the uses of `.data` within this context."""
        self._outer = _innermost_watch()
        token = DATA_OBSERVER.set(self)
        try:
            yield
        finally:
            DATA_OBSERVER.reset(token)

    def records_of(self, tensor: Tensor) -> list[WatchedParameter]:
        """Return the records of `tensor` in this watch and in those around it."""
        records = [] if self._outer is None else self._outer.records_of(tensor)
        if id(tensor) in self._watched:
            records.append(self._watched[id(tensor)])
        return records

    def on_get_data(self, tensor: Tensor, alias: Tensor) -> None:
        for record in self.records_of(tensor):
            record.aliases.append((alias, _version(alias)))

    def on_set_data(self, tensor: Tensor, value: Tensor) -> None:
        if self._copies_into_shards and _is_sharded(tensor):
            tensor.copy_(value)
            return
        for record in self.records_of(tensor):
            if record.memory is None:
                record.memory = get_data(tensor)
        set_data(tensor, value)


def _innermost_watch() -> ParameterWatch | None:
    observer = DATA_OBSERVER.get()
    return observer if isinstance(observer, ParameterWatch) else None


def watch_gathered_parameters(slots: Iterable[ParameterSlot]) -> Callable[[nn.Module, Any], None]:
    """Return a forward pre-hook that extends the running watch to the copies that FSDP has just put in `slots`."""

    def hook(module: nn.Module, args: Any) -> None:
        watch = _innermost_watch()
        if watch is not None:
            watch.add(slots)

    return hook


@contextmanager
def strategy_writes(parameters: Iterable[Tensor]) -> Iterator[None]:
    """Hide from the running watches that a strategy updates `parameters` during the forward pass."""
    watch = _innermost_watch()
    if watch is None:
        yield
        return
    before = []
    for parameter in parameters:
        before += [(record, _version(parameter)) for record in watch.records_of(parameter)]
    token = DATA_OBSERVER.set(None)
    try:
        yield
    finally:
        DATA_OBSERVER.reset(token)
        for record, version in before:
            record.version += _version(record.tensor) - version
