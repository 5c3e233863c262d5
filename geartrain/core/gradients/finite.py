"""Keeps NaN and infinity out of an elastic job's model."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable, Sequence

import torch
from torch import Tensor, nn

MIN_LOSS_SCALE = 1.0
"""A gradient that is not finite at this loss scale is a fault. As an overflow, it would make all nodes skip forever."""


def is_finite(tensors: Iterable[Tensor]) -> bool:
    """Return whether the tensors' norms are finite, which also rules out values whose squares overflow, as in Adam."""
    return math.isfinite(_read_total([_norm(tensor) for tensor in tensors]))


def _norm(tensor: Tensor) -> Tensor:
    values = tensor.detach().coalesce().values() if tensor.is_sparse else tensor.detach()
    norm: Tensor = torch.linalg.vector_norm(values, dtype=torch.promote_types(values.dtype, torch.float32))
    return norm


def _read_total(norms: Sequence[Tensor]) -> float:
    by_device = defaultdict[torch.device, list[Tensor]](list)
    for norm in norms:
        by_device[norm.device].append(norm)
    total = 0.0
    for device_norms in by_device.values():
        total = math.hypot(total, *torch.stack(device_norms).tolist())
    return total


class UpdateNorms:
    """The norms of what one worker sends and receives in a round. Only reading them waits for the device."""

    def __init__(self) -> None:
        self._contribution: list[Tensor] = []
        self._result: list[Tensor] = []

    def add_contribution(self, tensor: Tensor) -> None:
        """Count values before they are encoded, since a codec may drop a NaN, or keep it in its residual."""
        self._contribution.append(_norm(tensor))

    def reject_contribution(self) -> None:
        """Count the contribution as not finite, whatever its values are."""
        self._contribution.append(torch.tensor(math.nan, device="cpu"))

    def add_result(self, tensor: Tensor) -> None:
        """Count values that the round would apply."""
        self._result.append(_norm(tensor))

    def contribution_norm(self) -> float | None:
        """Return None if this worker has contributed nothing."""
        return _read_total(self._contribution) if self._contribution else None

    def is_result_finite(self) -> bool:
        return math.isfinite(_read_total(self._result))

    def are_finite(self) -> bool:
        return math.isfinite(_read_total([*self._contribution, *self._result]))


class BufferGuard:
    """Undoes a forward pass that has left NaN in buffers, such as batch-norm statistics. It keeps a copy of them."""

    def __init__(self, model: nn.Module) -> None:
        self._model = model
        persistent = model.state_dict().keys()
        self._copies: dict[str, Tensor] = {}
        for name, buffer in model.named_buffers():
            is_dense = buffer.layout is torch.strided and buffer.is_floating_point() and buffer.element_size() > 1
            if name in persistent and is_dense and is_finite([buffer]):  # a mask may be infinite on purpose
                self._copies[name] = buffer.detach().clone()

    @torch.no_grad()
    def check(self) -> None:
        """Remember the buffers if they are finite, and otherwise restore them. Call after each step's backward pass."""
        if not self._copies:
            return
        buffers = {name: buffer for name, buffer in self._model.named_buffers() if name in self._copies}
        if is_finite(buffers.values()):
            for name, buffer in buffers.items():
                self._copies[name] = buffer.clone()
            return
        for name, buffer in buffers.items():
            if buffer.shape == self._copies[name].shape and not is_finite([buffer]):
                buffer.data.copy_(self._copies[name])  # another model's backward pass may still need its version
