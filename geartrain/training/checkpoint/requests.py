"""Checkpoints at steps that are not known in advance: after a time interval, or because the job is pre-empted.

A request is posted to a coordination log. A thread on each worker answers it with the next step after which that worker
can still save, and all save after the highest of these. A worker passes no step boundary between its answer and the
decision. The threads answer even while their workers are blocked in a collective, so that wait is short.

Without a request, a step only takes a lock: it neither communicates nor synchronizes with the device.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

from geartrain.training.core.context import Context
from geartrain.training.core.control_plane import SAVE_REQUEST_LOG_NAME, WORKER_LOST, CoordinationMessage

# The types of entries in the log.
SAVE = "save"  # [SAVE]: save and continue
SAVE_AND_EXIT = "save and exit"  # [SAVE_AND_EXIT], from the engine
ANSWER = "answer"  # [ANSWER, rank, index of the request, steps]
LEFT_LOOP = "left loop"  # [LEFT_LOOP, rank]: it takes no more steps
STEP_OVERDUE = "step overdue"  # [STEP_OVERDUE, rank]: the engine should not wait for the checkpoint

PREEMPTED = "preempted"
"""The value of `RunRecord.interrupted` for a run that ended early because its job was pre-empted."""

MIN_PATIENCE_SECONDS = 15.0
"""Seconds that a pre-empted run waits at least for a worker. Half of the 30 s that Slurm and Kubernetes give."""

_PATIENCE_STEPS = 3  # A step that takes this many times as long as any before it counts as hung; chosen.
# Seconds between two reads of the log, without and with an undecided request; chosen.
_IDLE_POLL_SECONDS = 0.2
_BUSY_POLL_SECONDS = 0.01


def saves_on_preemption(program: object) -> bool:
    """Return whether what an engine runs on its ranks saves a checkpoint on a signal. Trainers declare that."""
    return bool(getattr(program, "saves_on_preemption", False))


@dataclass
class _Request:
    exits: bool
    steps_by_rank: dict[int, int] = field(default_factory=dict)


class SaveRequests:
    """One worker's part in agreeing on the steps of requested checkpoints. Needs a real clock.

    Args:
        first_step: The number of steps completed so far.
        interval: Seconds from the end of one checkpoint to the request for the next. 0 makes no requests.
    """

    def __init__(self, ctx: Context, first_step: int, interval: float) -> None:
        self._rank = ctx.rank
        self._interval = interval or math.inf
        self._log = ctx.control_plane.open_coordination_log(SAVE_REQUEST_LOG_NAME)
        self._live_workers = set(range(ctx.num_workers))
        self._num_requests = 0
        self._undecided: dict[int, _Request] = {}
        self._save_steps: set[int] = set()
        self._exit_step: int | None = None
        self._next_boundary = first_step + 1
        self._any_left_loop = False
        self._next_request_time = time.monotonic() + self._interval
        self._step_start: float | None = None
        self._longest_step = 0.0
        self._preemption_time: float | None = None
        self._error: Exception | None = None
        self._changed = threading.Condition()
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._serve, name="save requests", daemon=True)
        self._thread.start()

    @contextmanager
    def timing_step(self) -> Iterator[None]:
        """Time a step, to notice if it hangs. Evaluations and checkpoints between steps may take any time."""
        start = time.monotonic()
        with self._changed:
            self._step_start = start
        yield
        with self._changed:
            self._longest_step = max(self._longest_step, time.monotonic() - start)
            self._step_start = None

    def is_due(self, steps: int) -> bool:
        """Return whether all workers save after `steps` steps. Call once after every step."""
        with self._changed:
            while self._undecided and self._error is None:
                self._changed.wait()
            if self._error is not None:
                raise self._error
            self._next_boundary = steps + 1
            is_due = steps in self._save_steps
            self._save_steps.discard(steps)
            return is_due

    def exits_after(self, steps: int) -> bool:
        """Return whether all workers exit after the checkpoint of `steps` steps. Call after `is_due`."""
        return steps == self._exit_step

    def restart_interval(self) -> None:
        """Count the time to the next checkpoint from now."""
        with self._changed:
            self._next_request_time = time.monotonic() + self._interval

    def close(self) -> None:
        """Stop answering, and tell the other workers not to wait for this one."""
        self._closed.set()
        self._thread.join()

    def _serve(self) -> None:
        # The log is polled because `CoordinationLog.wait` would count as time in which this rank is blocked.
        try:
            while not self._closed.wait(_BUSY_POLL_SECONDS if self._undecided else _IDLE_POLL_SECONDS):
                entries = self._log.read()
                with self._changed:
                    for entry in entries:
                        self._process_entry(entry)
                        self._decide_requests()  # after each entry, so that all decide on the same prefix of the log
                    self._check_timers()
                    self._changed.notify_all()
            self._log.post([LEFT_LOOP, self._rank])
        except Exception as error:
            with self._changed:
                self._error = error
                self._changed.notify_all()

    def _process_entry(self, entry: CoordinationMessage) -> None:
        kind = entry[0]
        if kind in (SAVE, SAVE_AND_EXIT):
            self._undecided[self._num_requests] = _Request(exits=kind == SAVE_AND_EXIT)
            self._log.post([ANSWER, self._rank, self._num_requests, self._next_boundary])
            self._num_requests += 1
            if kind == SAVE_AND_EXIT:
                self._preemption_time = time.monotonic()
        elif kind == ANSWER:
            _, rank, index, steps = entry
            if index in self._undecided:
                self._undecided[index].steps_by_rank[rank] = steps
        elif kind == WORKER_LOST:
            self._live_workers.discard(entry[1])
        elif kind == LEFT_LOOP:
            self._any_left_loop = True

    def _decide_requests(self) -> None:
        if self._any_left_loop:  # a checkpoint needs all workers
            self._undecided.clear()
        for index, request in list(self._undecided.items()):
            if self._live_workers.issubset(request.steps_by_rank):
                del self._undecided[index]
                steps = max(request.steps_by_rank.values())
                self._save_steps.add(steps)
                if request.exits:
                    self._exit_step = steps

    def _check_timers(self) -> None:
        now = time.monotonic()
        if now >= self._next_request_time and self._rank == min(self._live_workers):
            self._next_request_time = math.inf  # until that checkpoint is saved
            self._log.post([SAVE])
        if self._preemption_time is not None and self._step_start is not None:
            patience = max(MIN_PATIENCE_SECONDS, _PATIENCE_STEPS * self._longest_step)
            if now - max(self._preemption_time, self._step_start) > patience:
                self._preemption_time = None
                self._log.post([STEP_OVERDUE, self._rank])
