"""Plain-tensor views of DTensor parameters, for code that treats this rank's shards as the whole model."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor, nn

from geartrain.common.torch_compat.modules import wrap_local_shard


def is_dtensor(tensor: object) -> bool:
    """Return whether `tensor` is a DTensor, without the slow import of that class."""
    return hasattr(tensor, "device_mesh")


def local_tensor(tensor: Any) -> Tensor:
    """Return a detached view of this rank's shard, or of the tensor itself if it is not a DTensor."""
    with torch.no_grad():
        shard: Tensor = tensor.to_local() if is_dtensor(tensor) else tensor
    return shard.detach()


def as_dtensor_like(shard: Tensor, like: Any) -> Tensor:
    """Return `shard` as a DTensor placed like `like`, or unchanged if `like` is not a DTensor."""
    return wrap_local_shard(shard, like) if is_dtensor(like) else shard


def set_local_grad(parameter: Tensor, shard: Tensor | None) -> None:
    """Set this rank's shard of the gradient of `parameter`."""
    parameter.grad = None if shard is None else as_dtensor_like(shard, parameter)


class LocalShards:
    """Plain `nn.Parameter` views that share memory with this rank's shards of DTensor parameters.

    Attributes:
        local: Maps each parameter to its view, or to itself if it is not a DTensor.
    """

    def __init__(self, parameters: Mapping[str, nn.Parameter]) -> None:
        self._named = parameters
        self.local: dict[nn.Parameter, nn.Parameter] = {}
        for parameter in parameters.values():
            if is_dtensor(parameter):
                self.local[parameter] = nn.Parameter(local_tensor(parameter), parameter.requires_grad)
            else:
                self.local[parameter] = parameter

    def refresh_views(self) -> None:
        """Point the views at the DTensors' current data and gradients, which `fully_shard` may reallocate."""
        for parameter, local in self.local.items():
            if local is not parameter:
                local.data = local_tensor(parameter)
                local.grad = None if parameter.grad is None else local_tensor(parameter.grad)

    def copy_gradients_to_dtensors(self) -> None:
        """Set the gradients of the DTensor parameters from those of their plain-tensor views."""
        for parameter, local in self.local.items():
            if local is not parameter:
                set_local_grad(parameter, local.grad)

    def release_dtensor_gradients(self) -> None:
        """Leave the gradients to the views, until `copy_gradients_to_dtensors`."""
        for parameter, local in self.local.items():
            if local is not parameter:
                parameter.grad = None

    def release_gradients(self) -> None:
        """Drop the gradient references held by the plain-tensor views of the shards."""
        for parameter, local in self.local.items():
            if local is not parameter:
                local.grad = None

    def as_module(self, buffers: Mapping[str, Tensor], device: torch.device) -> nn.Module:
        """Return a skeleton module that holds the non-empty local shards and `buffers` under their names."""
        root = nn.Module()
        tensors: dict[str, Tensor] = {name: self.local[parameter] for name, parameter in self._named.items()}
        tensors.update(buffers)
        for name, tensor in tensors.items():
            module = root
            *path, attribute = name.split(".")
            for child in path:
                if not hasattr(module, child):
                    module.add_module(child, nn.Module())
                module = module.get_submodule(child)
            if not isinstance(tensor, nn.Parameter):
                module.register_buffer(attribute, tensor)
            elif tensor.numel():
                module.register_parameter(attribute, tensor)
        if not any(parameter.requires_grad for parameter in root.parameters()):  # strategies expect at least one
            root.register_parameter("unused", nn.Parameter(torch.zeros(1, device=device)))
        return root
