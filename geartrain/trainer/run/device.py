"""Selects the type of device for a real run."""

from __future__ import annotations

from typing import TYPE_CHECKING

from geartrain.common.errors import ConfigurationError
from geartrain.common.options import Option

if TYPE_CHECKING:
    from geartrain.common.devices import DeviceType


def select_device(requested: str | None, workers: int) -> DeviceType:
    """Return the type of device for a real run: the one requested, else this machine's accelerator.

    An Apple GPU serves only one worker, so by default several use the CPU.

    Raises:
        ConfigurationError: If that is a GPU, and a worker would have no GPU of its own.
    """
    from geartrain.common.devices import default_device_type
    from geartrain.runtime.real.engine import has_gpu_per_worker

    if requested not in (None, "cpu", "cuda", "mps"):
        raise ConfigurationError("{}: give cpu, cuda (also for ROCm) or mps", Option("device", requested))
    if requested == "cpu":
        return "cpu"
    has_apple_gpu = default_device_type() == "mps"
    if has_apple_gpu and requested != "cuda" and workers == 1:
        return "mps"
    if has_apple_gpu and requested == "mps":
        raise ConfigurationError(
            "{} supports one worker, got {}; give {}", Option("device", "mps"), workers, Option("workers", 1)
        )
    if requested != "mps" and has_gpu_per_worker(workers):
        return "cuda"
    if requested == "mps" or not has_gpu_per_worker(1):
        if requested is None:
            return "cpu"
        raise ConfigurationError(
            "{}, but PyTorch finds no GPU; check its build and the driver, or give {}",
            Option("device", requested),
            Option("device", "cpu"),
        )
    most_workers = max(count for count in range(1, workers) if has_gpu_per_worker(count))
    raise ConfigurationError(
        "{} workers need a GPU each, but only {} can have one; give {}, or train on the CPU with {}",
        workers,
        most_workers,
        Option("workers", most_workers),
        Option("device", "cpu"),
    )
