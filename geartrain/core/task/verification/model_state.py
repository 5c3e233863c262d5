"""Finds what a step writes into the saved state of a model besides its update, and undoes that."""

from __future__ import annotations

from collections import Counter, defaultdict

import torch
from torch import Tensor, nn

from geartrain.common.torch_compat.modules import is_persistent_buffer
from geartrain.core.model.projection import project

_NORM_STATISTICS = ("running_mean", "running_var", "num_batches_tracked")


class WrittenState:
    """Remembers the parameters and the persistent buffers of `model`, at the cost of only those that change.

    Let a `NoiseMode` call `before_write`. Unlike a version counter, it also sees writes through `.data`.

    Attributes:
        written_between_passes: The name of a tensor that was written between two calls of `note_pass`, if any.
    """

    def __init__(self, model: nn.Module, *, has_parameters: bool = True) -> None:
        self._slots: dict[str, tuple[nn.Module, str, Tensor, Tensor]] = {}  # with the tensor, and an alias of its data
        self._names_by_storage = defaultdict[int, list[str]](list)
        self._copies: dict[str, Tensor] = {}
        self._num_writes = Counter[str]()
        self._marks: dict[str, tuple[int, int | None]] = {}
        self.written_between_passes: str | None = None
        for prefix, module in model.named_modules():
            buffers = [each for each in module.named_buffers(recurse=False) if is_persistent_buffer(module, each[0])]
            parameters = module.named_parameters(recurse=False) if has_parameters else ()
            for attribute, tensor in [*parameters, *buffers]:
                if (storage := _storage(tensor)) is None:
                    continue
                name = f"{prefix}.{attribute}".lstrip(".")
                self._slots[name] = (module, attribute, tensor, tensor.data)
                self._names_by_storage[storage].append(name)
                if attribute in _NORM_STATISTICS:  # batch norm does not declare that it writes them
                    self._copies[name] = tensor.detach().clone()

    def copy_buffers(self) -> None:
        """Call if nothing reports the writes. Those to parameters are then missed."""
        for _, _, tensor, _ in self._slots.values():
            if not isinstance(tensor, nn.Parameter):
                self.before_write(tensor)

    def before_write(self, tensor: Tensor) -> None:
        """Copy the state that shares its memory with `tensor`."""
        for name in self._names_by_storage.get(_storage(tensor) or 0, ()):
            self._num_writes[name] += 1
            if name not in self._copies:
                self._copies[name] = self._slots[name][3].to("cpu", copy=True)

    def note_pass(self) -> None:
        """Call before each backward pass. Values would show nothing while a moving average still equals its model."""
        for name, (module, attribute, _, _) in self._slots.items():
            if attribute not in _NORM_STATISTICS and (current := getattr(module, attribute)) is not None:
                mark = (self._num_writes[name], _storage(current))
                if self._marks.setdefault(name, mark) != mark:
                    self.written_between_passes = self.written_between_passes or name

    @torch.no_grad()
    def restore(self) -> dict[str, tuple[float, ...]]:
        """Undo all changes. Return projections of the changed tensors, except for the statistics of batch norm."""
        written = {}
        for name, (module, attribute, tensor, data) in self._slots.items():
            current = getattr(module, attribute)
            is_replaced = current is not tensor or _storage(tensor) != _storage(data)
            if (is_replaced or name in self._copies) and attribute not in _NORM_STATISTICS and current is not None:
                written[name] = project([current.to_dense()]).values
        for name, (module, attribute, tensor, data) in self._slots.items():
            if getattr(module, attribute) is not tensor:
                setattr(module, attribute, tensor)
            if _storage(tensor) != _storage(data):
                tensor.data = data
            if name in self._copies:
                data.copy_(self._copies[name])
        return written


def _storage(tensor: Tensor) -> int | None:
    """Sparse tensors, lazy parameters and wrapper subclasses have none."""
    try:
        return tensor.untyped_storage().data_ptr() or None
    except (RuntimeError, ValueError, NotImplementedError):
        return None
