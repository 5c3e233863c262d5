"""Tensors that live in pinned host memory, and visit their device in parts.

Only a CUDA device has memory of its own. On others these functions use the tensors in place, and in a simulation they
add the time of the copies. Copies are asynchronous on the current stream: call `wait_for_copies` before the CPU reads
or writes a host tensor.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar

import torch
from torch import Tensor

from geartrain.common.compute_accounting import add_simulated_op_time, untimed
from geartrain.common.op_cost import host_device_copy_cost

_is_working_on_host = ContextVar("is_working_on_host", default=False)

_MAX_FRACTION_OF_FREE_MEMORY = 1 / 8
"""The rest is for other state, for an optimizer that has yet to create its own, and for longer batches."""


def has_room(device: torch.device, nbytes: int) -> bool:
    """Return whether state of this size may stay on a CUDA device, where the functions below then use it in place.

    Ask after a forward pass. Only then has the allocator reserved the memory of the activations.
    """
    if device.type != "cuda":
        return False
    free_bytes, _ = torch.cuda.mem_get_info(device)
    return bool(nbytes <= free_bytes * _MAX_FRACTION_OF_FREE_MEMORY)


@contextmanager
def working_on_host() -> Iterator[None]:
    """Tell a simulation that the enclosed operators take neither time nor memory on the device."""
    token = _is_working_on_host.set(True)
    try:
        with untimed():
            yield
    finally:
        _is_working_on_host.reset(token)


def is_working_on_host() -> bool:
    """Return whether the caller is inside `working_on_host`."""
    return _is_working_on_host.get()


def host_zeros(numel: int, dtype: torch.dtype, device: torch.device) -> Tensor:
    """Return a 1-D host tensor for values that are used on `device`."""
    with working_on_host():
        if device.type == "cuda":
            return torch.zeros(numel, dtype=dtype, device="cpu", pin_memory=True)
        return torch.zeros(numel, dtype=dtype, device=device)


def host_copy(values: Tensor) -> Tensor:
    """Return a copy of `values` in host memory."""
    if values.is_cuda:
        host = torch.empty(values.shape, dtype=values.dtype, device="cpu", pin_memory=True)
    else:
        with working_on_host():
            host = torch.empty_like(values)
    store(host, values)
    return host


def load(host: Tensor, device: torch.device) -> Tensor:
    """Return the values of a host tensor on `device`. They may share its memory."""
    add_simulated_op_time(host_device_copy_cost(host.nbytes))
    with untimed():
        if host.is_meta:  # so that predictions count its memory
            return torch.empty(host.shape, dtype=host.dtype, device=device)
        return host.to(device, non_blocking=True)


def store(host: Tensor, values: Tensor) -> None:
    """Copy `values` from the device into a host tensor of the same shape."""
    add_simulated_op_time(host_device_copy_cost(host.nbytes))
    if values is not host and not host.is_meta:
        with untimed():
            host.copy_(values, non_blocking=True)


@contextmanager
def on_device(host: Tensor, device: torch.device) -> Iterator[Tensor]:
    """Yield the values of a host tensor on `device`, and store them again afterwards."""
    values = load(host, device)
    yield values
    store(host, values)


def wait_for_copies(device: torch.device) -> None:
    """Block until the copies on the current stream, and on the streams that it has waited for, are complete."""
    if device.type == "cuda":
        torch.cuda.current_stream(device).synchronize()


def matching_slices(tensors: Sequence[Tensor], max_numel: int) -> Iterator[Sequence[Tensor]]:
    """Yield corresponding views, of at most `max_numel` values, of tensors with equal shapes and any strides."""
    numel = tensors[0].numel()
    if numel <= max_numel:
        yield tensors
        return
    row_numel = numel // len(tensors[0])
    if row_numel <= max_numel:
        yield from zip(*(tensor.split(max_numel // row_numel) for tensor in tensors), strict=True)
        return
    for rows in zip(*tensors, strict=True):
        yield from matching_slices(rows, max_numel)
