"""A buffer with one value for each trained parameter, which can hold gradients or weights."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor, nn

from geartrain.comm import host_memory
from geartrain.common.torch_compat.optimizer_steps import preserved_versions
from geartrain.core.gradients.buckets import BucketLayout


class ModelBuffer:
    """One flat tensor per bucket, on the parameters' devices or in pinned host memory.

    Copies are ordered on the current stream. Only the methods that say so let the CPU use a host buffer.

    Attributes:
        flats: The tensor of each bucket.
    """

    def __init__(self, layouts: Sequence[BucketLayout], *, is_on_host: bool) -> None:
        self._is_on_host = is_on_host
        self._views: dict[nn.Parameter, Tensor] = {}
        self.flats: list[Tensor] = []
        for layout in layouts:
            first = layout.parameters[0]
            if is_on_host:
                flat = host_memory.host_zeros(layout.numel, first.dtype, first.device)
            else:
                flat = torch.zeros(layout.numel, dtype=first.dtype, device=first.device)
            self.flats.append(flat)
            parts = flat.split([parameter.numel() for parameter in layout.parameters])
            for parameter, part in zip(layout.parameters, parts, strict=True):
                self._views[parameter] = part.view(parameter.shape)

    def store(self, parameter: nn.Parameter, values: Tensor) -> None:
        """Set the values that belong to `parameter`."""
        if self._is_on_host:
            host_memory.store(self._views[parameter], values)
        else:
            self._views[parameter].copy_(values)

    def _load(self, parameter: nn.Parameter) -> Tensor:
        """Return the values of `parameter` on its device. They may share the buffer's memory."""
        if self._is_on_host:
            return host_memory.load(self._views[parameter], parameter.device)
        return self._views[parameter]

    def _wait_for_copies(self) -> None:
        if self._is_on_host:
            for device in {parameter.device for parameter in self._views}:
                host_memory.wait_for_copies(device)

    @torch.no_grad()
    def copy_from_gradients(self) -> None:
        """Store the gradients, and wait for that. A missing one becomes -0.0; see `is_gradient_unused`."""
        for parameter, view in self._views.items():
            if parameter.grad is None:
                self.store(parameter, torch.full_like(parameter, -0.0))
            elif self._is_on_host:
                self.store(parameter, parameter.grad + 0)
            else:
                torch.add(parameter.grad, 0, out=view)  # a copy that turns -0.0 into 0.0
        self._wait_for_copies()

    @torch.no_grad()
    def copy_to_gradients(self) -> None:
        """Replace the gradients by copies of the values, and wait for that."""
        for parameter in self._views:
            parameter.grad = self._load(parameter).clone()
        self._wait_for_copies()

    def lend_as_gradients(self) -> None:
        """Replace the gradients by tensors that may share the buffer's memory."""
        for parameter in self._views:
            parameter.grad = self._load(parameter)

    @torch.no_grad()
    def swap_with_gradients(self) -> None:
        """Exchange the values and the gradients. A missing gradient becomes -0.0."""
        for parameter in self._views:
            gradient = parameter.grad
            if gradient is None:
                gradient = torch.full_like(parameter, -0.0)
            parameter.grad = self._load(parameter).clone()
            self.store(parameter, gradient)

    @torch.no_grad()
    def copy_to_weights(self, parameters: Sequence[nn.Parameter]) -> None:
        """Overwrite `parameters`. Autograd graphs that have saved them stay usable."""
        with preserved_versions(list(parameters)):
            for parameter in parameters:
                parameter.copy_(self._load(parameter))

    @torch.no_grad()
    def swap_with_weights(self) -> None:
        """Exchange the values and those of the parameters. Autograd graphs that have saved them stay usable."""
        with preserved_versions(list(self._views)):
            for parameter in self._views:
                weights = parameter.detach().clone()
                parameter.copy_(self._load(parameter))
                self.store(parameter, weights)

    def saved_flats(self) -> list[Tensor]:
        """Return `flats` once the CPU may read them."""
        self._wait_for_copies()
        return self.flats

    def load_flats(self, flats: Sequence[Tensor]) -> None:
        """Restore the result of `saved_flats`."""
        for flat, saved in zip(self.saved_flats(), flats, strict=True):
            flat.copy_(saved)
