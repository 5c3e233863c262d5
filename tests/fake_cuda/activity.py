"""Records what this process does with its fake GPU, for tests to assert on."""

import sys
import threading
import traceback
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import NamedTuple


class Message(NamedTuple):
    """An NCCL send or receive. Its two ends are equal."""

    group: str
    is_batched: bool
    source: int
    destination: int
    nbytes: int


@dataclass
class Activity:
    """What happened in a `recording` block.

    Attributes:
        host_copies: Bytes of each copy from the GPU to the host.
        synchronizations: Where the main thread waited for all the work that it had launched.
        threads: The names of the threads that have launched kernels or waited for a stream.
        nccl_messages: Each thread's sends and receives, in batches.
    """

    host_copies: list[int] = field(default_factory=list)
    synchronizations: list[str] = field(default_factory=list)
    threads: set[str] = field(default_factory=set)
    nccl_messages: dict[str, list[list[Message]]] = field(default_factory=dict)


_recordings = {}


@contextmanager
def recording():
    """Yield an `Activity` that is filled in until the block ends."""
    activity = Activity()
    _recordings[id(activity)] = activity
    try:
        yield activity
    finally:
        del _recordings[id(activity)]


def record_host_copy(nbytes):
    for activity in list(_recordings.values()):
        activity.host_copies.append(nbytes)


def record_thread():
    for activity in list(_recordings.values()):
        activity.threads.add(threading.current_thread().name)


def record_synchronization():
    record_thread()
    if threading.current_thread() is threading.main_thread():
        for activity in list(_recordings.values()):
            activity.synchronizations.append(caller())


def record_messages(batch):
    for activity in list(_recordings.values()):
        activity.nccl_messages.setdefault(threading.current_thread().name, []).append(batch)


def caller():
    """Return the module and line that use the GPU, skipping PyTorch, this fixture and the engine's wrappers."""
    wrappers = ("torch", "tests.fake_cuda", "geartrain.common", "geartrain.runtime.real", "geartrain.runtime.launch")
    for frame, line in traceback.walk_stack(sys._getframe()):
        module = frame.f_globals.get("__name__", "")
        if not module.startswith(wrappers) or ".test_" in module:
            return f"{module}:{line}"
    return "PyTorch"
