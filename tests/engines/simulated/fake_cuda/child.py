"""Runs a test's work in a process of its own, which has GPUs that are not there."""

import gc
import os
import pickle
import traceback
import warnings
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import torch

from geartrain.engines.simulated.core.streams import Streams
from geartrain.engines.simulated.fake_cuda import Devices, install

A100 = Devices("NVIDIA A100-SXM4-80GB", count=2)


class Rank(SimpleNamespace):
    """What a test's work gets: `streams`, the `report`, and `seen`, the names of operations on a GPU."""


def with_gpus(work: Callable[..., Any], *args: Any, devices: Devices = A100) -> Any:
    """What `work(rank, *args)` returns in a new process; fails with its traceback where it raises."""
    reading, writing = os.pipe()
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)  # threads of this process take no part
        pid = os.fork()
    if pid == 0:
        try:
            os.close(reading)
            gc.freeze()  # what earlier tests have left may have had threads, which are not here: never collect it
            _report(writing, lambda: work(_rank(devices), *args))
        finally:
            os._exit(0)  # whatever happens: it would go on with the tests
    os.close(writing)
    with os.fdopen(reading, "rb") as file:
        told = file.read()
    _, status = os.waitpid(pid, 0)
    assert told, f"the process ended with {os.waitstatus_to_exitcode(status)}"
    succeeded, result = pickle.loads(told)
    assert succeeded, result
    return result


def _report(writing: int, work: Callable[[], Any]) -> None:
    try:
        result = (True, work())
    except BaseException:
        result = (False, traceback.format_exc())
    with os.fdopen(writing, "wb") as file:
        pickle.dump(result, file)


def _rank(devices: Devices) -> Rank:
    torch.set_num_threads(1)  # renews PyTorch's threads after a fork, which the threads of a backward would race for
    seen: list[str] = []
    streams = Streams(SimpleNamespace(now=0.0))
    report = install(devices, streams, lambda op, *_: seen.append(op._schema.name.removeprefix("aten::")))
    return Rank(streams=streams, seen=seen, report=report)
