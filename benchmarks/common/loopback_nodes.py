"""Runs functions as the separate nodes of an elastic job, in processes of this machine."""

from __future__ import annotations

import logging
import multiprocessing
import os
import traceback
from collections.abc import Callable, Sequence
from contextlib import ExitStack, nullcontext
from functools import partial
from multiprocessing.connection import Connection, wait
from typing import Any, TypeVar

import torch

from geartrain.common.errors import RunError
from geartrain.runtime.launch.child_processes import ChildProcess, stop_processes, temporary_environ
from geartrain.runtime.launch.launch import LaunchedJob, replace_launcher

T = TypeVar("T")


def run_as_nodes(functions: Sequence[Callable[[], T]]) -> list[T]:
    """Call each function in a new process, which has no launcher and at most one GPU, and return their results.

    Raises:
        RunError: As soon as one fails. No process is left.
    """
    with ExitStack() as stack:
        processes: list[ChildProcess] = []
        stack.callback(stop_processes, processes, grace=0)
        nodes: dict[Connection, int] = {}
        for index, function in enumerate(functions):
            receiver, sender = multiprocessing.Pipe(duplex=False)
            nodes[stack.enter_context(receiver)] = index
            with temporary_environ(_gpu_of_node(index)):
                processes.append(ChildProcess("spawn", partial(_run_node, function), sender))
        results: dict[int, T] = {}
        while nodes:
            for ready in wait(list(nodes)):
                assert isinstance(ready, Connection), "only those were given"
                index = nodes.pop(ready)
                results[index] = _receive_result(ready, index)
        return [results[index] for index in range(len(functions))]


def _gpu_of_node(index: int) -> dict[str, str]:
    """Return the variable that gives a node one of this process's GPUs. Nodes may share it, since they use no NCCL."""
    count = torch.cuda.device_count()
    if count == 0:
        return {}
    visible = os.environ.get("CUDA_VISIBLE_DEVICES")
    names = visible.split(",") if visible else [str(number) for number in range(count)]
    return {"CUDA_VISIBLE_DEVICES": names[index % count]}


def _run_node(function: Callable[[], object], sender: Connection) -> None:
    replace_launcher(lambda timeout: nullcontext(LaunchedJob()))  # the inherited variables describe the parent
    logging.getLogger("geartrain.elastic").setLevel(logging.ERROR)  # these nodes are not the user's
    try:
        sender.send((function(), None, None))
    except Exception as error:
        sender.send((None, str(error), traceback.format_exc()))


def _receive_result(receiver: Connection, index: int) -> Any:
    try:
        result, message, details = receiver.recv()
    except EOFError:
        raise RunError(f"the process of node {index} has died") from None
    if message is not None:
        raise RunError(f"node {index}: {message}") from RuntimeError(details)
    return result
