"""Keeps NaN and infinity out of an elastic job's model."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable, Sequence

import torch
from torch import Tensor, nn

from geartrain.core.deferred_read import DeferredRead

MIN_LOSS_SCALE = 1.0
"""A gradient that is not finite at this loss scale is a fault. As an overflow, it would make all nodes skip forever."""


def is_finite(tensors: Iterable[Tensor]) -> bool:
    """Return whether the tensors' norms are finite, which also rules out values whose squares overflow, as in Adam."""
    return math.isfinite(_TotalNorm([_norm(tensor) for tensor in tensors]).read())


def _norm(tensor: Tensor) -> Tensor:
    values = tensor.detach().coalesce().values() if tensor.is_sparse else tensor.detach()
    norm: Tensor = torch.linalg.vector_norm(values, dtype=torch.promote_types(values.dtype, torch.float32))
    return norm


class _TotalNorm:
    """The norm of several tensors together, on its way to the host."""

    def __init__(self, norms: Sequence[Tensor]) -> None:
        by_device = defaultdict[torch.device, list[Tensor]](list)
        for norm in norms:
            by_device[norm.device].append(norm)
        vectors = [torch.stack(device_norms) for device_norms in by_device.values()]
        self._vectors = [DeferredRead(vector) if vector.is_cuda else vector for vector in vectors]

    def read(self) -> float:
        return math.hypot(*(norm for vector in self._vectors for norm in vector.tolist()))


class UpdateNorms:
    """The norms of what one worker sends and receives in a round. Reading them waits for the device once."""

    def __init__(self) -> None:
        self._contribution: list[Tensor] = []
        self._result: list[Tensor] = []
        self._totals: tuple[_TotalNorm, _TotalNorm] | None = None

    def add_contribution(self, tensor: Tensor) -> None:
        """Count values before they are encoded, since a codec may drop a NaN, or keep it in its residual."""
        self._contribution.append(_norm(tensor))

    def reject_contribution(self) -> None:
        """Count the contribution as not finite, whatever its values are."""
        self._contribution.append(torch.tensor(math.nan, device="cpu"))

    def add_result(self, tensor: Tensor) -> None:
        """Count values that the round would apply."""
        self._result.append(_norm(tensor))

    def start_reading(self) -> None:
        """Call once all values are counted. If the host then waits for other work, reading costs no further wait."""
        if self._totals is None:
            self._totals = (_TotalNorm(self._contribution), _TotalNorm(self._result))

    def read(self) -> tuple[float | None, float]:
        """Return the norm of the contribution, or None if there is none, and that of the result."""
        self.start_reading()
        assert self._totals is not None, "reading has started"
        contribution, result = self._totals
        return contribution.read() if self._contribution else None, result.read()

    def are_finite(self) -> bool:
        """Return whether both norms are finite."""
        contribution, result = self.read()
        return math.isfinite(contribution or 0.0) and math.isfinite(result)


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
