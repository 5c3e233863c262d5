"""Flat copies of a model's parameters or gradients, so that one message carries many tensors."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from geartrain.comm import host_memory
from geartrain.core.gradients.bucket_plan import assign_buckets
from geartrain.core.gradients.buckets import trainable_parameters


def gradient_or_zeros(parameter: nn.Parameter) -> Tensor:
    """Return the gradient of `parameter`, or zeros of its shape if it has none."""
    if parameter.grad is None:
        return torch.zeros_like(parameter)
    return parameter.grad


class FlatModel:
    """Copies trainable parameters to and from one flat tensor per dtype, device and optimizer group."""

    def __init__(self, model: nn.Module, optimizer: Optimizer) -> None:
        self._optimizer = optimizer
        param_group_of: dict[nn.Parameter, int] = {}
        for index, param_group in enumerate(optimizer.param_groups):
            for parameter in param_group["params"]:
                param_group_of[parameter] = index

        # Splitting by optimizer group gives each flat tensor a single learning rate.
        parameters = trainable_parameters(model)
        keys = [(p.dtype, p.device, param_group_of.get(p)) for p in parameters]
        self._groups: list[list[nn.Parameter]] = []
        self._param_group_indices: list[int | None] = []
        for indices in assign_buckets([p.nbytes for p in parameters], keys, None):
            group = [parameters[index] for index in indices]
            self._groups.append(group)
            self._param_group_indices.append(param_group_of.get(group[0]))

    def _flatten(self, get_tensor: Callable[[nn.Parameter], Tensor]) -> list[Tensor]:
        flats = []
        for group in self._groups:
            flats.append(torch.cat([get_tensor(parameter).reshape(-1) for parameter in group]))
        return flats

    @torch.no_grad()
    def values(self) -> list[Tensor]:
        """Return flat copies of the current parameters."""
        return self._flatten(lambda parameter: parameter.detach())

    @torch.no_grad()
    def gradients(self) -> list[Tensor]:
        """Return flat copies of the current gradients, with zeros for missing ones."""
        return self._flatten(gradient_or_zeros)

    @torch.no_grad()
    def set_parameters(self, flats: list[Tensor]) -> None:
        """Copy `flats` into the model's parameters."""
        for group, flat in zip(self._groups, flats, strict=True):
            parts = flat.split([parameter.numel() for parameter in group])
            for parameter, values in zip(group, parts, strict=True):
                parameter.copy_(values.view(parameter.shape))

    def learning_rates(self) -> list[float]:
        """Return the learning rate of each flat tensor, or 0 if the optimizer does not train it."""
        learning_rates = []
        for index in self._param_group_indices:
            if index is None:
                learning_rates.append(0.0)
            else:
                learning_rates.append(float(self._optimizer.param_groups[index]["lr"]))
        return learning_rates


@dataclass(frozen=True, eq=False)
class _FlatParameterGroup:
    """The parameters of one dtype and device, with a flat buffer that fits them all."""

    parameters: tuple[nn.Parameter, ...]
    flat: Tensor


class FlatTensors:
    """Flat buffers that hold one tensor per parameter.

    Args:
        parameters: Define the shapes, dtypes and devices.
        at_least_fp32: Hold 16-bit parameters in float32.
        merges: Whether parameters of the same dtype and device share a buffer.

    Attributes:
        flats: One 1-D buffer per dtype and device.
        bucket_numel: See `OffloadedTensors`. None if the buffers are on the parameters' devices.
    """

    bucket_numel: int | None = None

    def __init__(self, parameters: Sequence[nn.Parameter], *, at_least_fp32: bool = False, merges: bool = True) -> None:
        self._groups: list[_FlatParameterGroup] = []
        sizes = [parameter.nbytes for parameter in parameters]
        kinds = [(parameter.dtype, parameter.device) for parameter in parameters]
        for indices in assign_buckets(sizes, kinds, None if merges else 1):
            group = tuple(parameters[index] for index in indices)
            dtype = group[0].dtype
            if at_least_fp32:
                dtype = torch.promote_types(dtype, torch.float32)
            flat = self._allocate(sum(p.numel() for p in group), dtype, group[0].device)
            self._groups.append(_FlatParameterGroup(group, flat))

    def _allocate(self, numel: int, dtype: torch.dtype, device: torch.device) -> Tensor:
        return torch.zeros(numel, dtype=dtype, device=device)

    @property
    def parameter_devices(self) -> list[torch.device]:
        """The device of the parameters in each buffer."""
        return [flat_group.parameters[0].device for flat_group in self._groups]

    @property
    def flats(self) -> list[Tensor]:
        return [flat_group.flat for flat_group in self._groups]

    @property
    def parameter_dtypes(self) -> list[torch.dtype]:
        """The dtype of the parameters in each buffer."""
        return [flat_group.parameters[0].dtype for flat_group in self._groups]

    @property
    def shapes(self) -> list[tuple[tuple[int, ...], ...]]:
        """The shapes of the parameters in each buffer."""
        return [tuple(tuple(p.shape) for p in flat_group.parameters) for flat_group in self._groups]

    def share_memory_with(self, larger: FlatTensors) -> None:
        """Use the buffers of `larger` instead of these, where they fit. Earlier `param_views` keep the old memory."""
        for index, (own, other) in enumerate(zip(self._groups, larger.flats, strict=False)):
            if (own.flat.dtype, own.flat.device) == (other.dtype, other.device) and len(own.flat) <= len(other):
                self._groups[index] = _FlatParameterGroup(own.parameters, other[: len(own.flat)])

    @torch.no_grad()
    def pack_parameters(self) -> None:
        """Copy the parameters into the flat buffers."""
        for flat_group in self._groups:
            torch.cat([parameter.detach().reshape(-1) for parameter in flat_group.parameters], out=flat_group.flat)

    @torch.no_grad()
    def pack_gradients(self) -> None:
        """Copy the gradients into the flat buffers, with zeros for missing ones."""
        for parameter, view in self.param_views():
            if parameter.grad is None:
                view.zero_()
            else:
                view.copy_(parameter.grad)

    @torch.no_grad()
    def unpack_gradients(self) -> None:
        """Copy the flat buffers into the gradients, allocating missing ones."""
        for parameter, view in self.param_views():
            if parameter.grad is None:
                parameter.grad = view.clone()
            else:
                parameter.grad.copy_(view)

    @torch.no_grad()
    def unpack_parameters(self) -> None:
        """Copy the flat buffers into the parameters."""
        for parameter, view in self.param_views():
            parameter.copy_(view)

    @torch.no_grad()
    def copy_from(self, flats: Sequence[Tensor]) -> None:
        """Copy flat tensors with the same layout into the buffers."""
        for buffer, flat in zip(self.flats, flats, strict=True):
            buffer.copy_(flat)

    def param_views(self) -> Iterator[tuple[nn.Parameter, Tensor]]:
        """Yield each parameter with its view of the buffers, shaped like the parameter."""
        for flat_group in self._groups:
            parts = flat_group.flat.split([parameter.numel() for parameter in flat_group.parameters])
            for parameter, view in zip(flat_group.parameters, parts, strict=True):
                yield parameter, view.view(parameter.shape)


class OffloadedTensors(FlatTensors):
    """`FlatTensors` in pinned host memory. Each method waits for its copies, so the CPU may then use the buffers.

    Args:
        bucket_numel: The largest number of values that are on the device at a time.
    """

    bucket_numel: int

    def __init__(self, parameters: Sequence[nn.Parameter], bucket_numel: int, *, at_least_fp32: bool = False) -> None:
        super().__init__(parameters, at_least_fp32=at_least_fp32)
        self.bucket_numel = bucket_numel

    def _allocate(self, numel: int, dtype: torch.dtype, device: torch.device) -> Tensor:
        return host_memory.host_zeros(numel, dtype, device)

    def move_to_devices(self) -> None:
        """Keep the buffers on the parameters' devices from now on. Earlier `param_views` keep the old memory."""
        for index, group in enumerate(self._groups):
            self._groups[index] = _FlatParameterGroup(group.parameters, group.flat.to(group.parameters[0].device))

    def slices(self, *others: FlatTensors) -> Iterator[Sequence[Tensor]]:
        """Yield slices of the parameters, each followed by its view of these buffers and of those of `others`."""
        other_views = [[view for _, view in other.param_views()] for other in others]
        for (parameter, view), *views in zip(self.param_views(), *other_views, strict=True):
            yield from host_memory.matching_slices([parameter.detach(), view, *views], self.bucket_numel)

    def wait_for_copies(self) -> None:
        """Block until the CPU may use the buffers again, after copies from or to their `slices`."""
        for device in set(self.parameter_devices):
            host_memory.wait_for_copies(device)

    def pack_parameters(self) -> None:
        for weights, view in self.slices():
            host_memory.store(view, weights)
        self.wait_for_copies()

    def unpack_parameters(self) -> None:
        for weights, view in self.slices():
            weights.copy_(host_memory.load(view, weights.device))
        self.wait_for_copies()

    def pack_gradients(self) -> None:
        for parameter, view in self.param_views():
            if parameter.grad is None:
                view.zero_()
                continue
            for gradient, part in host_memory.matching_slices([parameter.grad.detach(), view], self.bucket_numel):
                host_memory.store(part, gradient)
        self.wait_for_copies()

    def unpack_gradients(self) -> None:
        for parameter, view in self.param_views():
            if parameter.grad is None:
                parameter.grad = torch.empty_like(parameter)
            for gradient, part in host_memory.matching_slices([parameter.grad.detach(), view], self.bucket_numel):
                gradient.copy_(host_memory.load(part, gradient.device))
        self.wait_for_copies()


def flat_tensors(
    parameters: Sequence[nn.Parameter], bucket_numel: int | None, *, at_least_fp32: bool = False
) -> FlatTensors:
    """Return flat buffers in host memory, or on the parameters' devices if `bucket_numel` is None."""
    if bucket_numel is None:
        return FlatTensors(parameters, at_least_fp32=at_least_fp32)
    return OffloadedTensors(parameters, bucket_numel, at_least_fp32=at_least_fp32)
