"""Examines a user's dataset in the kind of process that its loader reads it in.

A dataset for worker processes may open a file on first use. If the script's own process did that, all later workers
would share the file's position, and read each other's rows.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, TypeVar, cast

import torch
from torch.utils.data import DataLoader

from geartrain.core.task.loader_process import init_loader_worker

_T = TypeVar("_T")


def examine_dataset(function: Callable[[Any], _T], dataset: Any, loader: DataLoader[Any] | None) -> _T:
    """Return `function(dataset)`."""
    if loader is None or loader.num_workers == 0:
        return function(dataset)
    return call_in_worker(function, dataset, timeout=loader.timeout, context=loader.multiprocessing_context)


def call_in_worker(function: Callable[[Any], _T], argument: Any, *, timeout: float, context: Any) -> _T:
    """Return `function(argument)`, from a new process. `timeout` and `context` are as in a `DataLoader`."""
    [[result]] = DataLoader(
        cast(Any, _Call(function, argument)),
        collate_fn=list,
        num_workers=1,
        timeout=timeout,
        multiprocessing_context=context,
        worker_init_fn=partial(init_loader_worker, None),
        generator=torch.Generator(),  # so that the script's random numbers stay as they are
    )
    return cast(_T, result)


@dataclass(frozen=True)
class _Call:
    """A dataset whose only sample is the result."""

    function: Callable[[Any], Any]
    argument: Any

    def __len__(self) -> int:
        return 1

    def __getitem__(self, index: int) -> Any:
        return self.function(self.argument)
