"""What differs between the types of device that a real run can train on. ROCm's type is "cuda"."""

from __future__ import annotations

import functools
from typing import Literal

import torch

from geartrain.common.compute_accounting import untimed

DeviceType = Literal["cpu", "cuda", "mps"]

SINGLE_THREAD_DEVICE_TYPES = {"mps"}
"""On these devices, kernels from two threads crash the process (PyTorch issue 197805)."""


def is_single_threaded(device: torch.device) -> bool:
    """Return whether only the training thread may use tensors on `device`."""
    return device.type in SINGLE_THREAD_DEVICE_TYPES


def default_device_type() -> DeviceType:
    """Return the type of this machine's accelerator, or "cpu" if it has no supported one."""
    accelerator = torch.accelerator.current_accelerator(check_available=True)
    if accelerator is not None and accelerator.type == "mps":
        return "mps"
    # An extension's own backend takes the place of CUDA in `torch.accelerator`.
    return "cuda" if torch.cuda.is_available() else "cpu"


def device_name(device: torch.device) -> str:
    """Return a label for the user, such as "NVIDIA L4"."""
    return torch.cuda.get_device_name(device) if device.type == "cuda" else device.type


def synchronize(device: torch.device) -> None:
    """Wait for all streams of `device`."""
    if device.type != "cpu":
        torch.accelerator.synchronize(device)


@functools.cache
def float64_device(device: torch.device) -> torch.device:
    """Return `device` if it supports float64, which Apple's GPUs do not, and otherwise the CPU."""
    if device.type in ("cpu", "meta"):
        return device
    try:
        with untimed():
            torch.empty(1, dtype=torch.float64, device=device)
    except TypeError:
        return torch.device("cpu")
    return device


def drawing_device(generator: torch.Generator, target: torch.device) -> torch.device:
    """Return where to draw the random numbers of `generator` that are needed on `target`."""
    return target if target.type == "meta" else generator.device


def upload(tensor: torch.Tensor, device: torch.device) -> torch.Tensor:
    """Return `tensor` on `device`, without waiting for the work that is queued on a CUDA device."""
    if tensor.is_cpu and device.type == "cuda":
        return tensor.pin_memory().to(device, non_blocking=True)
    return tensor.to(device)
