"""Averages layers without keeping a second copy of the model."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace

import torch
from torch import Tensor, nn

from geartrain.comm.averaging.flat_tensors import FlatTensors
from geartrain.strategies.local.fragment import Fragment


class _TemporaryTensors(FlatTensors):
    """`FlatTensors` that have memory only from `pack_parameters` to `unpack_parameters`."""

    def _allocate(self, numel: int, dtype: torch.dtype, device: torch.device) -> Tensor:
        return torch.empty(0, dtype=dtype, device=device)

    def pack_parameters(self) -> None:
        for index, group in enumerate(self._groups):
            numel = sum(parameter.numel() for parameter in group.parameters)
            self._groups[index] = replace(group, flat=group.flat.new_empty(numel))
        super().pack_parameters()

    def unpack_parameters(self) -> None:
        super().unpack_parameters()
        self._groups = [replace(group, flat=group.flat.new_empty(0)) for group in self._groups]


class MeanFragment(Fragment):
    """A fragment whose round replaces the weights with their exact mean.

    That needs no shared model, so `theta` is empty. The weights are sent as one float32 message, which exists only
    during the round.
    """

    def __init__(self, parameters: Sequence[nn.Parameter]) -> None:
        super().__init__([], None, keeps_snapshot=False)
        self.buffer = _TemporaryTensors(parameters, at_least_fp32=True)

    def pack_changes(self, create_generator: Callable[[], torch.Generator]) -> None:
        self.buffer.pack_parameters()

    def outer_step(self) -> None:
        return

    def merge(self, local_weight: float) -> None:
        self.buffer.unpack_parameters()
