"""Runs one operation of a `ChannelGroup` in phases, and is the handle that its caller waits for."""

from __future__ import annotations

import itertools
import threading
from collections.abc import Callable, Generator, Sequence
from concurrent.futures import Future, wait
from contextlib import ExitStack
from datetime import timedelta
from functools import cache, partial
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from geartrain.common.progress import progress_count
from geartrain.network.mailbox import Mailbox

Phases = Generator[Sequence[Future[Any]], None, None]
"""The work for one tensor, which yields the transfers that it has to wait for."""


class ChannelWork(dist.Work):
    """An operation. Its first phase runs on the caller's thread, and later ones on the mailbox's.

    Outputs are written only once all phases have succeeded, so an operation that fails leaves them unchanged.

    Args:
        outputs: The tensors that it writes.
        timeout: For `wait`, unless that gets its own. When it passes, the channel fails, as gloo's connections do.
            It starts again while data is moving, because a pool's links may be much slower than a cluster's.
        writes_in_wait: Whether only `wait` and `get_future` write the outputs, instead of the last phase.

    Attributes:
        done: Completes when the operation has succeeded or failed.
        source: The group rank from which a receive got its message.
    """

    def __init__(
        self, mailbox: Mailbox, kind: str, outputs: Sequence[Tensor], timeout: timedelta | None, writes_in_wait: bool
    ) -> None:
        super().__init__()
        self.done = Future[None]()
        self.source = -1
        self._mailbox = mailbox
        self._kind = kind
        self._outputs = list(outputs)
        self._timeout = timeout
        self._writes_in_wait = writes_in_wait
        self._writes: list[Callable[[], object]] = []
        self._write_lock = threading.Lock()
        self._error: Exception | None = None
        self._num_parts = 0
        self._finished_count = itertools.count(1)
        self._future: torch.futures.Future[list[Tensor]] | None = None
        # Kernels that the caller has launched may still use the outputs' memory.
        gpu = next((tensor.device for tensor in outputs if tensor.is_cuda), None)
        self._stream = None if gpu is None else torch.cuda.current_stream(gpu)
        self._outputs_free = None if self._stream is None else self._stream.record_event()

    def expect(self, num_parts: int) -> None:
        """Announce how often `run` will be called."""
        self._num_parts = num_parts
        if num_parts == 0:
            self.done.set_result(None)

    def run(self, phases: Phases, finished: Future[None] | None = None) -> None:
        """Run the next phase, and arrange for the one after it. Complete `finished` after the last one."""
        channel = self._mailbox.channel
        try:
            if channel.error is not None:  # a transfer fails only together with its channel
                raise RuntimeError(channel.error)
            awaited = next(phases)
            while not awaited:
                awaited = next(phases)
        except Exception as error:
            self._finish_part(None if isinstance(error, StopIteration) else error)
            if finished is not None:
                finished.set_result(None)
            return

        total = len(awaited)
        done_count = itertools.count(1)

        def on_done(_: Future[Any]) -> None:
            if next(done_count) == total:
                self._mailbox.run_later(partial(self.run, phases, finished))

        for future in awaited:
            future.add_done_callback(on_done)

    def on_send(self, size: int) -> None:
        """Called for each message that the operation sends."""

    def add_write(self, write: Callable[..., object], *arguments: object) -> None:
        """Call `write(*arguments)` once the whole operation has succeeded."""
        self._writes.append(partial(write, *arguments))

    def wait(self, timeout: timedelta | None = None) -> bool:
        limit = timeout or self._timeout  # callers in C++ pass zero for none
        while limit and not self.done.done():
            progress = progress_count()
            if wait([self.done], min(limit.total_seconds(), threading.TIMEOUT_MAX)).done:
                break
            if timeout or progress_count() == progress:
                channel = self._mailbox.channel
                reason = f"the {self._kind} of rank {channel.rank} has timed out after {limit.total_seconds():g} s"
                channel.abort(reason, is_local=True)
                raise RuntimeError(channel.error)
        self.done.result()
        self._write_outputs()
        return True

    def is_completed(self) -> bool:
        return self.done.done()

    def is_success(self) -> bool:
        return self._error is None

    def exception(self) -> Any:
        return self._error

    def result(self) -> list[Tensor]:
        return self._outputs

    def synchronize(self) -> None:
        self.wait()

    def block_current_stream(self) -> None:
        self.wait()

    def source_rank(self) -> int:
        return self.source

    _source_rank = source_rank

    def get_future(self) -> Any:
        if self._future is None:
            inner: torch.futures.Future[list[Tensor]] = torch.futures.Future()
            # `set_exception` only stores the error as a value, which DDP's C++ code would read as tensors.
            self._future = inner.then(lambda completed: completed.value())
            self.done.add_done_callback(lambda _: self._schedule_callbacks(inner))
        return self._future

    def _schedule_callbacks(self, future: torch.futures.Future[list[Tensor]]) -> None:
        try:
            self._mailbox.callbacks.submit(self._complete, future)
        except RuntimeError:  # the mailbox is closed, or the interpreter is exiting
            self._complete(future)

    def _complete(self, future: torch.futures.Future[list[Tensor]]) -> None:
        try:
            self.wait()
        except Exception as error:
            future.set_exception(error)  # type: ignore[arg-type]
            return
        with ExitStack() as stack:
            if self._stream is not None:  # so that the caller's later kernels follow those of the callbacks
                stack.enter_context(torch.cuda.stream(self._stream))
            future.set_result(self._outputs)

    def _finish_part(self, error: Exception | None) -> None:
        if error is not None:
            self._fail(error)
        if next(self._finished_count) < self._num_parts:
            return
        if self._error is None and not self._writes_in_wait:
            try:
                self._write_outputs()
            except Exception as write_error:
                self._fail(write_error)
        if self._error is None:
            self.done.set_result(None)
        else:
            self.done.set_exception(self._error)

    def _fail(self, error: Exception) -> None:
        self._error = self._error or error
        self._mailbox.channel.abort(str(error), is_local=True)  # does nothing if an earlier abort has caused the error

    def _write_outputs(self) -> None:
        """Write the outputs, once. Afterward the host has waited for the copies, so any stream may read them."""
        with self._write_lock, ExitStack() as stack:
            if self._writes and self._stream is not None:
                # On the caller's stream, the copies would wait for kernels that were launched to overlap with them.
                stream = _copy_stream(self._stream.device)
                stream.wait_event(self._outputs_free)
                stack.enter_context(torch.cuda.stream(stream))
                stack.callback(lambda: stream.query() or stream.synchronize())  # most copies have already waited
            while self._writes:
                self._writes.pop()()


@cache
def _copy_stream(device: torch.device) -> Any:
    return torch.cuda.Stream(device)
