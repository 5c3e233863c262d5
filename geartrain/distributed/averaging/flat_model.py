"""`FlatModel`: what is trained, as flat tensors that can be sent, and computed with as one."""

from __future__ import annotations

from collections.abc import Callable

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from geartrain.training.core.buckets import assign_buckets, trainable


class FlatModel:
    """Copies of a model's trainable parameters: a flat tensor for each data type, device and group of the optimizer."""

    def __init__(self, model: nn.Module, optimizer: Optimizer) -> None:
        self._optimizer = optimizer
        group_of = {id(p): index for index, group in enumerate(optimizer.param_groups) for p in group["params"]}
        parameters = trainable(model)
        kinds = [(p.dtype, p.device, group_of.get(id(p))) for p in parameters]
        dealt = assign_buckets([p.nbytes for p in parameters], kinds, None)
        self._parts = [([parameters[index] for index in indices], kinds[indices[0]][2]) for indices in dealt]

    def _packed(self, of: Callable[[nn.Parameter], Tensor]) -> list[Tensor]:
        return [torch.cat([of(parameter).reshape(-1) for parameter in part]) for part, _ in self._parts]

    @torch.no_grad()
    def values(self) -> list[Tensor]:
        """The parameters now, in tensors of their own."""
        return self._packed(lambda parameter: parameter.detach())

    @torch.no_grad()
    def gradients(self) -> list[Tensor]:
        """The gradients now; zero where there is none."""
        return self._packed(lambda p: torch.zeros_like(p) if p.grad is None else p.grad)

    @torch.no_grad()
    def put(self, flats: list[Tensor]) -> None:
        """These become the parameters."""
        for (part, _), flat in zip(self._parts, flats, strict=True):
            for parameter, values in zip(part, flat.split([p.numel() for p in part]), strict=True):
                parameter.copy_(values.view(parameter.shape))

    def rates(self) -> list[float]:
        """The learning rate of each flat tensor; 0 where the optimizer does not train it."""
        groups = self._optimizer.param_groups
        return [0.0 if index is None else float(groups[index]["lr"]) for _, index in self._parts]
