"""Selects the type of device for a real run."""

from __future__ import annotations

from typing import Literal

from geartrain.common.errors import ConfigurationError
from geartrain.common.options import Option


def select_device(requested: str | None, workers: int) -> Literal["cpu", "cuda"]:
    """Return the type of device for a real run: the one requested, else CUDA unless there is no GPU at all.

    Raises:
        ConfigurationError: If that is CUDA, and a worker would have no GPU of its own.
    """
    from geartrain.runtime.real.engine import has_gpu_per_worker

    if requested not in (None, "cpu", "cuda"):
        raise ConfigurationError("{}: give cpu or cuda", Option("device", requested))
    if requested == "cpu":
        return "cpu"
    if has_gpu_per_worker(workers):
        return "cuda"
    if not has_gpu_per_worker(1):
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
