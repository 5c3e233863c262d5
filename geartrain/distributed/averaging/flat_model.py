"""Conversion between a model's trainable parameters and flat tensors."""

from __future__ import annotations

from collections.abc import Callable

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from geartrain.training.core.buckets import assign_buckets, trainable_parameters


class FlatModel:
    """Copies trainable parameters to and from one flat tensor per dtype, device and optimizer group."""

    def __init__(self, model: nn.Module, optimizer: Optimizer) -> None:
        self._optimizer = optimizer
        group_of = {id(p): index for index, group in enumerate(optimizer.param_groups) for p in group["params"]}
        parameters = trainable_parameters(model)
        keys = [(p.dtype, p.device, group_of.get(id(p))) for p in parameters]
        index_groups = assign_buckets([p.nbytes for p in parameters], keys, None)
        self._groups = [([parameters[index] for index in indices], keys[indices[0]][2]) for indices in index_groups]

    def _flatten(self, get_tensor: Callable[[nn.Parameter], Tensor]) -> list[Tensor]:
        return [torch.cat([get_tensor(parameter).reshape(-1) for parameter in params]) for params, _ in self._groups]

    @torch.no_grad()
    def values(self) -> list[Tensor]:
        """Return flat copies of the current parameters."""
        return self._flatten(lambda parameter: parameter.detach())

    @torch.no_grad()
    def gradients(self) -> list[Tensor]:
        """Return flat copies of the current gradients, with zeros for missing ones."""
        return self._flatten(lambda p: torch.zeros_like(p) if p.grad is None else p.grad)

    @torch.no_grad()
    def set_parameters(self, flats: list[Tensor]) -> None:
        """Copy `flats` into the model's parameters."""
        for (params, _), flat in zip(self._groups, flats, strict=True):
            for parameter, values in zip(params, flat.split([p.numel() for p in params]), strict=True):
                parameter.copy_(values.view(parameter.shape))

    def learning_rates(self) -> list[float]:
        """The learning rate of each flat tensor; 0 where the optimizer does not train it."""
        groups = self._optimizer.param_groups
        return [0.0 if index is None else float(groups[index]["lr"]) for _, index in self._groups]
