"""Keeps a copy of what a step writes into the model besides its update, such as a teacher's moving average.

A step that the job repeats after a lost node would otherwise move it twice.
"""

from __future__ import annotations

import zlib
from collections.abc import Sequence

from torch import Tensor, nn


def tensor_id(name: str) -> int:
    """Return a short form of a tensor's name, since a teacher has hundreds, and the job's record carries them."""
    return zlib.crc32(name.encode())


class MovedState:
    """Costs nothing unless the split test has found such tensors."""

    def __init__(self, model: nn.Module) -> None:
        self._model = model
        self._copies: dict[str, Tensor] = {}

    def remember(self, ids: Sequence[int]) -> None:
        """Copy the tensors of `Sharing.moved_tensors`."""
        self._copies = {}
        if wanted := set(ids):
            for name, tensor in self._tensors().items():
                if tensor_id(name) in wanted:
                    self._copies[name] = tensor.detach().to("cpu", copy=True)

    def restore(self) -> None:
        """Undo the writes since `remember`."""
        tensors = self._tensors() if self._copies else {}
        for name, values in self._copies.items():
            tensors[name].data.copy_(values)

    def _tensors(self) -> dict[str, Tensor]:
        """A step may have replaced them."""
        return {**dict(self._model.named_parameters()), **dict(self._model.named_buffers())}
