"""Records the log of a rank that runs as a real process."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Literal, Protocol

from geartrain.common.progress import progress_count
from geartrain.core.deferred_read import DeferredRead
from geartrain.core.trace.rank_log import BlockedInterval, OpKey, RankLog, StepLogEntry
from geartrain.runtime.launch.log_spill import LogSpill

if TYPE_CHECKING:
    from geartrain.runtime.launch.cuda_timestamps import DeviceTimestamps


class EngineHooks(Protocol):
    """Callbacks through which an engine follows a rank's steps and waits, to emulate a device or count traffic."""

    def wait_for_device(self) -> None:
        """Block until the device has finished the calling thread's work."""

    def on_thread_unblocked(self) -> None:
        """Notify that the calling thread resumes after a stall, during which its device was idle."""

    def enter_background_task(self) -> None:
        """Notify that the calling thread is a newly started background task."""

    def begin_program(self) -> None:
        """Notify that all ranks are ready and user code is about to start. Only one rank calls this."""

    def begin_step(self) -> None: ...

    def end_step(self) -> dict[str, float]:
        """Return extra metrics, such as bytes sent, to log for the training step that just ended."""


class _BackgroundTaskName(threading.local):
    name: str = ""


class RankLogRecorder:
    """Holds one rank's log and the clock for its timestamps.

    Seconds count from a moment that all ranks of a node share: CLOCK_MONOTONIC is the same in all its processes.

    Attributes:
        log: what has been written so far, apart from the entries in `spill`.
        spill: The finished entries, if they are kept on disk.
        recording: False while the engine sets up, so that its own operations stay out of the log.
        comm_error: The first communication error. A rank that fails with it is probably not the root cause.
        failed_at: When a wait for communication last failed; negative if none has.
        engine_hooks: The engine's callbacks, if any.
        device_times: CUDA event timer, if the rank uses a GPU.
        before_snapshot: Callbacks that poll in-flight operations before a snapshot.
        on_abort: Callbacks that fail the operations in which the rank's threads are blocked.
        waits: Current wait of each blocked task. The main thread is "".
        arrivals: Number of waits that have been satisfied.
    """

    def __init__(self, log: RankLog, origin: float | None = None) -> None:
        self.log = log
        self.origin = time.monotonic() if origin is None else origin
        self.spill: LogSpill | None = None
        self.recording = True
        self.comm_error: BaseException | None = None
        self.failed_at = -1.0
        self.engine_hooks: EngineHooks | None = None
        self.device_times: DeviceTimestamps | None = None
        self.before_snapshot: list[Callable[[], None]] = []
        self.on_abort: list[Callable[[], None]] = []
        self.waits: dict[str, BlockedInterval] = {}
        self.arrivals = 0
        self._task = _BackgroundTaskName()

    @property
    def progress_counters(self) -> tuple[int, ...]:
        """Counters that change with each operation, step, completed wait and call of `note_progress`."""
        num_ops = len(self.log.ops)
        num_steps = len(self.log.steps)
        if self.spill is not None:
            num_ops += self.spill.num_removed["ops"]
            num_steps += self.spill.num_removed["steps"]
        return num_ops, num_steps, self.arrivals, progress_count()

    def spill_if_due(self) -> None:
        """Move the finished entries out of memory, if that is enabled and enough have accumulated."""
        if self.spill is not None and self.spill.is_due():
            self.spill.write(self.now(), self._pending_ids)

    def _pending_ids(self) -> set[int]:
        return set() if self.device_times is None else self.device_times.pending_ids()

    def new_spilled_entries(self) -> RankLog:
        """Return the entries that have finished since the last call. Call between steps, with `spill` set."""
        assert self.spill is not None
        self._update_entries()
        self.spill.write(self.now(), self._pending_ids, between_steps=True)
        return self.spill.read_new()

    def _update_entries(self, wait: bool = True) -> None:
        for callback in self.before_snapshot:
            callback()
        if self.device_times is not None:
            self.device_times.flush(wait)

    def set_time_origin(self, origin: float) -> None:
        """Set the time origin, in seconds on the monotonic clock."""
        self.origin = origin

    def now(self) -> float:
        """Seconds since the run began."""
        return time.monotonic() - self.origin

    def set_timestamp(self, target: object, name: str) -> None:
        """Store the current time in attribute `name` of `target`.

        On a GPU, the value is later replaced by the time at which the CUDA stream reached this point.
        """
        setattr(target, name, self.now())
        if self.device_times is not None:
            self.device_times.set_timestamp(target, name)

    def mark_step(self, step: int, phase: Literal["begin", "end"], values: Mapping[str, Any]) -> None:
        """Log the beginning or end of a training step; see `Context.mark_step`."""
        if not self.recording:
            return
        self.wait_for_device()
        steps = self.log.steps
        hooks = self.engine_hooks
        if phase == "begin":
            self.spill_if_due()
            if hooks is not None:
                hooks.begin_step()
            steps.append(StepLogEntry(step, self.now(), values=dict(values)))
            self.set_timestamp(steps[-1], "begin")
            return
        if self.spill is not None:
            steps = list(steps)  # another thread may shorten the list during the search
        mark = next((mark for mark in reversed(steps) if mark.step == step and mark.end < 0), None)
        if mark is None:
            raise ValueError(f"step {step} was ended before it began; mark its beginning first")
        for name, value in values.items():
            if isinstance(value, DeferredRead):
                self._set_deferred_value(mark, name, value)
            else:
                mark.values[name] = value
        self.set_timestamp(mark, "end")
        if hooks is not None:
            mark.values.update(hooks.end_step())

    def _set_deferred_value(self, mark: StepLogEntry, name: str, value: DeferredRead) -> None:
        assert self.device_times is not None, "the value comes from a GPU"
        self.device_times.call_when_reached(mark, lambda _: mark.values.update({name: float(value)}))

    @property
    def task_name(self) -> str:
        """Name of the calling background task, or "" on the main thread."""
        return self._task.name

    def enter_background_task(self, name: str) -> None:
        """Register the calling thread as the background task `name`."""
        self._task.name = name
        if self.engine_hooks is not None:
            self.engine_hooks.enter_background_task()

    def wait_for_device(self) -> None:
        """Wait until the emulated accelerator, if any, finishes its queued work, so that no result is sent early."""
        if self.engine_hooks is not None:
            self.engine_hooks.wait_for_device()

    def on_thread_unblocked(self) -> None:
        """Notify the engine that the calling thread is no longer blocked."""
        if self.engine_hooks is not None:
            self.engine_hooks.on_thread_unblocked()

    @contextmanager
    def record_blocked_time(self, what: str, key: OpKey | None = None) -> Iterator[None]:
        """Record the enclosed code as blocked time. It is logged on entry, so aborted runs show it too."""
        self.wait_for_device()
        entry = BlockedInterval(self.now(), -1.0, key, self.task_name, what)
        if self.recording:
            self.log.blocked.append(entry)
        self.waits[entry.task_name] = entry
        try:
            yield
        finally:
            self.waits.pop(entry.task_name, None)
            entry.end = self.now()
            self.on_thread_unblocked()

    def snapshot(self, *, failed: bool = False) -> RankLog:
        """Return a copy of the log that is safe to serialize while other threads run.

        If the run has `failed`, the GPU may be stuck in a collective or raise in every call, so it is not waited for.
        """
        if failed:
            with suppress(RuntimeError):
                self._update_entries(wait=False)
        else:
            self._update_entries()
        log = self.log
        entries = log if self.spill is None else self.spill.read_all()
        return replace(
            log,
            ops=list(entries.ops),
            blocked=list(entries.blocked),
            spans=list(entries.spans),
            steps=list(entries.steps),
            counts=dict(log.counts),
            end=log.end or self.now(),
        )
