"""Futures of simulated operations, resolved by the waiting thread and not in the background.

Python code triggers this through `wait` or `then`. PyTorch's C++ code may also wait for a future during backward, where
no Python runs. For that case, a watcher thread detects the blocked rank and resolves the future.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torch.futures import Future

from geartrain.user_scripts.ranks.blocked_threads import sleeping_thread_stats
from geartrain.user_scripts.ranks.scheduler_client import (
    SchedulerClient,
    get_client,
    register_internal_thread,
)

BLOCKED_CHECK_SECONDS = 0.02
"""Wall-clock seconds between checks for a rank that is blocked on a future (heuristic)."""

real_sleep = time.sleep


class LazyFuture(Future[Any]):
    """A future that is resolved by the thread that waits for it."""

    def __init__(self, resolve: Callable[[], None]) -> None:
        super().__init__()
        self._resolve_fn: Callable[[], None] | None = resolve
        self._gpu = get_client().shared.gpu
        self._ready_time = 0.0
        self._work_id: int | None = None

    def set_result(self, result: Any, ready_time: float | None = None, work_id: int | None = None) -> None:
        """Resolve it. The GPU has the result once the current stream gets here, or at `ready_time` of an operation."""
        self._work_id = work_id
        if ready_time is not None:
            self._ready_time = ready_time
        elif self._gpu is not None and self._gpu.report.gpu_used:
            self._ready_time = self._gpu.streams.end_time()
        super().set_result(result)
        # Both refer to the operation, whose GPU buffers would stay allocated until the next garbage collection.
        self._resolve_fn = None
        _future_watcher.entries.pop(id(self), None)

    def wait(self) -> Any:
        if (resolve := self._resolve_fn) is not None and not self.done():
            resolve()
        if self._gpu is not None:  # another stream may have resolved it
            self._gpu.streams.wait(self._ready_time, cause=self._work_id)
        return super().wait()

    def value(self) -> Any:
        self.wait()
        return super().value()

    def order_stream(self) -> None:
        """Make the current stream wait for a future that NCCL has resolved ahead of the GPU."""
        if self._work_id is not None:
            self.wait()

    def add_done_callback(self, callback: Callable[[Future[Any]], None]) -> None:
        self.order_stream()
        super().add_done_callback(callback)

    def then(self, callback: Callable[[Future[Any]], Any]) -> Any:
        self.order_stream()
        chained = LazyFuture(self.wait)

        def call(done: Future[Any]) -> None:
            try:
                chained.set_result(callback(self))
            except Exception as error:
                chained.set_exception(error)

        super().then(call)
        return chained


def order_collected_futures() -> None:
    """Make `collect_all` and `wait_all` count as waits. They reach a future in C++, past `LazyFuture.wait`."""

    def call(function: Callable[..., Any], futures: list[Any]) -> Any:
        for future in futures:
            if isinstance(future, LazyFuture):
                future.order_stream()
        return function(futures)

    for name in ("collect_all", "wait_all"):
        setattr(torch.futures, name, partial(call, getattr(torch.futures, name)))


class _FutureWatcher:
    """Tracks the unresolved futures that a rank's threads may block on."""

    def __init__(self) -> None:
        self.entries: dict[int, tuple[Callable[[], None], SchedulerClient, int]] = {}  # by `id` of the future
        self.has_entries = threading.Event()
        self.thread: threading.Thread | None = None

    def watch(self) -> None:
        """Keep checking for threads that are blocked on a future in native code, and resolve their futures.

        A thread counts as blocked if it slept between two checks and is not awaiting a reply from the scheduler.
        """
        previous_markers: dict[int, str] = {}
        while True:
            real_sleep(BLOCKED_CHECK_SECONDS)
            self.has_entries.clear()
            if not self.entries:
                self.has_entries.wait()
            previous_markers = self._resolve_for_blocked_threads(previous_markers)

    def _resolve_for_blocked_threads(self, previous_markers: dict[int, str]) -> dict[int, str]:
        entries = list(self.entries.values())
        markers = {thread: sleeping_thread_stats(thread) for _, client, thread in entries if not client.awaiting_reply}
        stuck = {thread for thread, marker in markers.items() if marker and previous_markers.get(thread) == marker}
        for resolve, client, thread in entries:
            if thread in stuck:
                watcher_thread = get_client().sim_thread
                watcher_thread.now = max(watcher_thread.now, client.sim_thread.now)
                resolve()
                client.sim_thread.now = max(client.sim_thread.now, watcher_thread.now)
                get_client().send("yield_thread")  # this thread polls, so the scheduler would never see it blocked
        return markers


_future_watcher = _FutureWatcher()


def resolve_future_if_blocked(resolve: Callable[[], None], future: LazyFuture) -> None:
    """Call `resolve` from the watcher thread if the caller blocks on `future` in native code."""
    gpu = get_client().shared.gpu
    caller_state = {} if gpu is None else vars(gpu.streams.thread_state)

    def resolve_on_blocked_stream() -> None:
        if gpu is not None:
            vars(gpu.streams.thread_state).update(caller_state)
        resolve()

    _future_watcher.entries[id(future)] = resolve_on_blocked_stream, get_client(), threading.get_native_id()
    _future_watcher.has_entries.set()
    if _future_watcher.thread is None:
        _future_watcher.thread = threading.Thread(target=_future_watcher.watch, name="futures", daemon=True)
        register_internal_thread()
        _future_watcher.thread.start()
