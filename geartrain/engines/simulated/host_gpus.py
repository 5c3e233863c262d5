"""Keeps simulations independent of the host's GPUs.

On a host with a GPU, the first backward pass starts autograd's device threads, even for CPU tensors, and forked
children can then no longer run backward. CUDA and macOS's system libraries do not survive a fork either. On such hosts,
simulations that need processes run in a new interpreter that sees no GPU.
"""

from __future__ import annotations

import signal
import sys
import threading
import warnings
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from multiprocessing.connection import Connection, Pipe
from typing import Any, TypeVar, cast
from unittest.mock import patch

import torch

from geartrain.common.errors import RunError
from geartrain.common.os_features import IS_LINUX
from geartrain.engines.launch.child_processes import KILL_GRACE_SECONDS, ChildProcess, stop_processes, temporary_environ

T = TypeVar("T")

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


def call_in_forkable_process(function: Callable[[], T], new_interpreter: bool = False) -> T:
    """Call `function` in a process that can safely fork with PyTorch loaded: this one, or a new one without GPUs.

    Output, errors and Ctrl-C are forwarded between the two processes. `new_interpreter` rules out this one.
    """
    if can_use_torch_after_fork() and not new_interpreter:
        return function()
    reader, writer = Pipe(duplex=False)
    with reader, writer:
        child = spawn_without_gpus(partial(_call_and_send_result, function), writer)
        try:
            reader.recv()  # From here on, the child can handle Ctrl-C.
            try:
                return cast(T, _receive_result(reader))
            except KeyboardInterrupt:
                child.send_signal(signal.SIGINT)
                return cast(T, _receive_result(reader))
        except EOFError:
            raise RunError(f"the simulator's process exited with status {child.wait(KILL_GRACE_SECONDS)}") from None
        finally:
            stop_processes([child], grace=0)


def _receive_result(reader: Connection) -> Any:
    while True:
        kind, value = reader.recv()
        if kind == "returned":
            return value
        if kind == "raised":
            raise value
        print(value, end="", file=getattr(sys, kind), flush=True)


def _call_and_send_result(function: Callable[[], object], writer: Connection) -> None:
    _parent_connection.append(writer)
    try:
        writer.send("started")
        reply = "returned", function()
    except BaseException as error:
        reply = "raised", error
    with _send_lock:
        writer.send(reply)


_parent_connection: list[Connection] = []
_send_lock = threading.Lock()


def write_output(stream: str, text: str) -> None:
    """Write to "stdout" or "stderr" of the process that requested the simulation, which may be a notebook."""
    if _parent_connection:
        with _send_lock:
            _parent_connection[0].send((stream, text))
    else:
        print(text, end="", file=getattr(sys, stream), flush=True)
