"""Keeps simulations independent of the host's GPUs.

On a host with a GPU, the first backward pass starts autograd's device threads, even for CPU tensors, and forked
children can then no longer run backward. CUDA and macOS's system libraries do not survive a fork either. On such hosts,
simulations that need processes run in a new interpreter that sees no GPU.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from multiprocessing.connection import Connection
from unittest.mock import patch

import torch

from geartrain.common.os_features import IS_LINUX
from geartrain.runtime.launch.child_processes import ChildProcess, temporary_environ

NO_GPUS_ENV = {"CUDA_VISIBLE_DEVICES": ""}


def _host_has_gpu() -> bool:
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # A broken driver does not matter to a simulation.
        return torch.accelerator.device_count() > 0


def can_use_torch_after_fork() -> bool:
    """Return whether a fork of this process can use PyTorch."""
    return IS_LINUX and not _host_has_gpu()


@contextmanager
def host_gpus_hidden() -> Iterator[None]:
    """Make PyTorch's Python API report no GPU. Otherwise, even an optimizer step on the CPU initializes CUDA."""
    with ExitStack() as stack:
        if _host_has_gpu():
            module = torch.get_device_module(torch.accelerator.current_accelerator())
            stack.enter_context(patch.multiple(module, is_available=lambda: False, device_count=lambda: 0))
        yield


def spawn_without_gpus(target: Callable[..., object], *connections: Connection) -> ChildProcess:
    """Call `target(*connections)` in a new interpreter that sees no CUDA device."""
    with temporary_environ(NO_GPUS_ENV):
        return ChildProcess("spawn", target, *connections)
