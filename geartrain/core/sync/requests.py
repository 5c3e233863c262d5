"""How the workers agree on a step after which to save or stop.

A target, a callback, a timer and a signal all post a `StepRequest` to one coordination log.
It takes effect after the first step that no worker has passed. All workers read the log in the same order, so they
find the same step. How far the others are, they learn in the way that costs nothing on their clock:

* In virtual time, messages are free, so each worker reports every step.
* In real time, a thread on each worker answers a request, even while the worker is blocked in a collective. Without a
  request, a step only takes a lock: it neither communicates nor synchronizes with the device.

On a slow link, an exchange may outlast the time that a pre-empted job has left, and a step cannot be saved halfway.
So the workers keep a copy of their state in reserve before such an exchange, which that thread can write instead.

Here, `steps` is always a number of completed steps.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Literal, Protocol, runtime_checkable

from geartrain.common.errors import PreemptedError
from geartrain.common.options import Option
from geartrain.common.progress import transfer_count
from geartrain.core.context import Context
from geartrain.core.control_plane import REQUEST_LOG_NAME, CoordinationMessage, LogSummary

PREEMPTED = "preempted"
"""The value of `RunRecord.interrupted` for a run that ended early because its job was pre-empted."""

MIN_PATIENCE_SECONDS = 15.0
"""Seconds that a pre-empted run waits at least for a worker. Half of the 30 s that Slurm and Kubernetes give."""

_PATIENCE_STEPS = 3  # A step that takes this many times as long as any before it counts as hung; chosen.
_RESERVE_SECONDS = 10.0  # A pre-empted run waits this long for a step, and has the rest of its 30 s to write; chosen.
_LONG_TRANSFER_COUNT = 6  # See `transfer_count`: an exchange of 3 s may soon take longer than that; chosen.
# Seconds between two reads of the log, without and with an undecided request; chosen.
_IDLE_POLL_SECONDS = 0.2
_BUSY_POLL_SECONDS = 0.01

RequestKind = Literal["checkpoint", "stop", "target", "preemption", "reserve"]


@runtime_checkable
class Preemptible(Protocol):
    """A program for an engine's ranks, such as a `Trainer`, that may save a checkpoint on a signal."""

    @property
    def saves_on_preemption(self) -> bool:
        """Whether it does so in this run."""


def saves_on_preemption(program: object) -> bool:
    """Return whether `program`, such as a `Trainer`, saves a checkpoint when it is preempted."""
    return isinstance(program, Preemptible) and program.saves_on_preemption


@dataclass(frozen=True)
class StepRequest(CoordinationMessage):
    """Asks all workers to act after the same step. A worker or the engine may post it.

    Attributes:
        kind: "checkpoint" saves and continues. "stop" ends the training as if that step were its last; so does
            "target", but without a checkpoint. "preemption" saves and exits without a final model.
            "reserve" keeps a copy of the state before the last step of every later period.
        steps: When to act, if the workers are waiting for the sender, who thus knows how far they are.
    """

    kind: RequestKind
    steps: int | None = None


@dataclass(frozen=True)
class StepPassed(CoordinationMessage):
    """In virtual time: a worker has completed `steps` steps, and reads the log again after the next."""

    steps: int


@dataclass(frozen=True)
class RequestAnswer(CoordinationMessage):
    """In real time: `rank` can still act after `steps` steps, and waits there until request `index` is decided."""

    rank: int
    index: int
    steps: int


@dataclass(frozen=True)
class LeftLoop(CoordinationMessage):
    """`rank` takes no more steps, and answers no more requests."""

    rank: int


@dataclass(frozen=True)
class StepOverdue(CoordinationMessage):
    """`rank` hangs in a step, so a pre-empted engine should not wait for the checkpoint."""

    rank: int


@dataclass(frozen=True)
class BytesInMotion(CoordinationMessage):
    """A pre-empted worker is in an exchange that makes progress, so nobody hangs."""


@dataclass(frozen=True)
class StepAbandoned(CoordinationMessage):
    """A pre-empted worker gives up its step. All write the state that they keep in reserve, and take no more steps."""


class RequestSchedule(LogSummary):
    """The requests whose step is decided.

    Attributes:
        kinds_by_steps: What is due after each number of steps.
    """

    def __init__(self, completed_steps: int = 0) -> None:
        self.kinds_by_steps: dict[int, set[RequestKind]] = {}
        self._highest_passed = completed_steps

    def add(self, request: StepRequest, earliest: int) -> None:
        """Schedule `request`, given the first number of steps that no worker has passed."""
        steps = request.steps or earliest
        self.kinds_by_steps.setdefault(steps, set()).add(request.kind)

    def follow(self, messages: Iterable[CoordinationMessage]) -> bool:
        """Schedule the requests of a log in which the workers report every step."""
        for message in messages:
            if isinstance(message, StepPassed):
                self._highest_passed = max(self._highest_passed, message.steps)
            elif isinstance(message, StepRequest):
                self.add(message, self._highest_passed + 1)
        return False  # nobody waits for a request


class StepAgreement:
    """One worker's part in agreeing on requests. This base class serves a run in which nothing can make one."""

    def post(self, request: StepRequest) -> None:
        """Send `request` to all workers, including this one."""
        raise AssertionError(f"no worker listens for {request}")

    def keep_reserves(self, period: int, write_reserve: Callable[[], None]) -> None:
        """Make "reserve" due before the last step of each `period` whose exchange may be long. Call on all workers."""

    def begin_step(self) -> None:
        """Call before every step."""

    def end_step(self, steps: int) -> None:
        """Call after every step, before its evaluation and callbacks."""

    def take_due(self, steps: int, *, expects_request: bool) -> set[RequestKind]:
        """Return what all workers do after `steps` steps. Call once after every step.

        Args:
            expects_request: A request may just have been posted, and must not wait for the next poll of the log.
        """
        return set()

    def checkpoint_saved(self) -> None:
        """Count the time to the next checkpoint from now."""

    def raise_if_abandoned(self) -> None:
        """Raise `PreemptedError` if the workers have given up their step, and saved the state from before it."""

    def close(self) -> None:
        """Tell the other workers not to wait for this one."""


class VirtualTimeAgreement(StepAgreement):
    """Reports every step."""

    def __init__(self, ctx: Context, completed_steps: int) -> None:
        self._control_plane = ctx.control_plane
        self._log = ctx.control_plane.open_coordination_log(REQUEST_LOG_NAME)
        self._schedule = self._log.summarize(RequestSchedule, completed_steps)

    def post(self, request: StepRequest) -> None:
        self._log.post(request)

    def end_step(self, steps: int) -> None:
        if self._control_plane.is_preempted():  # a signal has no virtual time at which its handler could post
            self.post(StepRequest("preemption"))
        self._log.post(StepPassed(steps))

    def take_due(self, steps: int, *, expects_request: bool) -> set[RequestKind]:
        return set(self._schedule.read().kinds_by_steps.get(steps, ()))


@dataclass
class _UndecidedRequest:
    request: StepRequest
    steps_by_rank: dict[int, int] = field(default_factory=dict)


class RealTimeAgreement(StepAgreement):
    """Answers requests in a thread.

    Args:
        interval: Seconds from the end of one checkpoint to the request for the next. 0 makes no requests.
    """

    def __init__(self, ctx: Context, completed_steps: int, interval: float) -> None:
        self._rank = ctx.rank
        self._elastic = ctx.elastic
        self._interval = interval or math.inf
        self._log = ctx.control_plane.open_coordination_log(REQUEST_LOG_NAME)
        self._schedule = RequestSchedule()
        self._num_workers = ctx.num_workers
        self._num_requests = 0
        self._undecided: dict[int, _UndecidedRequest] = {}
        self._next_boundary = completed_steps + 1
        self._any_left_loop = False
        self._next_checkpoint_time = time.monotonic() + self._interval
        self._step_start = math.inf  # between steps, where evaluations and checkpoints may take any time
        self._longest_step = 0.0
        self._preemption_time: float | None = None
        self._first_steps = completed_steps
        self._period = 0  # no reserves are kept
        self._write_reserve: Callable[[], None] = lambda: None
        self._has_long_exchanges = False
        self._has_requested_reserves = False
        self._copied_steps = -math.inf  # of the last reserve or checkpoint
        self._is_abandoned = False
        self._transfers_before_step = 0
        self._transfers_reported = 0
        self._last_motion = -math.inf
        self._error: Exception | None = None
        self._changed = threading.Condition()  # guards all of the above
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._serve, name="step requests", daemon=True)
        self._thread.start()

    def post(self, request: StepRequest) -> None:
        with self._changed:
            self._log.post(request)

    def keep_reserves(self, period: int, write_reserve: Callable[[], None]) -> None:
        with self._changed:
            self._period = period
            self._write_reserve = write_reserve

    def begin_step(self) -> None:
        with self._changed:
            self._transfers_before_step = transfer_count()
            self._step_start = time.monotonic()

    def end_step(self, steps: int) -> None:
        with self._changed:
            self._longest_step = max(self._longest_step, time.monotonic() - self._step_start)
            self._step_start = math.inf

    def take_due(self, steps: int, *, expects_request: bool) -> set[RequestKind]:
        with self._changed:
            if expects_request:
                self._read()
            while (self._undecided or self._is_abandoned) and self._error is None:  # the engine ends an abandoned run
                self._changed.wait()
            if self._error is not None:
                raise self._error
            self._next_boundary = steps + 1
            due: set[RequestKind] = set()
            for scheduled in list(self._schedule.kinds_by_steps):
                if scheduled <= steps:  # a node that joins an elastic job skips steps
                    due |= self._schedule.kinds_by_steps.pop(scheduled)
            if "reserve" in due:
                due.remove("reserve")
                self._has_long_exchanges = True
            if self._needs_reserve(steps):
                due.add("reserve")
                self._copied_steps = steps
            return due

    def _needs_reserve(self, steps: int) -> bool:
        if not self._period or (steps + 1) % self._period:
            return False
        is_first_exchange = steps < self._first_steps + self._period  # nobody knows yet how long it takes
        return is_first_exchange or self._has_long_exchanges

    def checkpoint_saved(self) -> None:
        with self._changed:
            self._copied_steps = self._next_boundary - 1
            self._next_checkpoint_time = time.monotonic() + self._interval

    def raise_if_abandoned(self) -> None:
        if self._is_abandoned:
            raise PreemptedError(
                "the job was pre-empted in a long exchange\n  continue from the checkpoint before it with {}",
                Option("resume", True),
            ) from None

    def close(self) -> None:
        self._closed.set()
        self._thread.join(_RESERVE_SECONDS if self._is_abandoned else None)  # a peer may have been killed meanwhile

    def _serve(self) -> None:
        # The log is polled because `CoordinationLog.wait` would count as time in which this rank is blocked.
        try:
            while not self._closed.wait(_BUSY_POLL_SECONDS if self._undecided else _IDLE_POLL_SECONDS):
                with self._changed:
                    self._read()
                    self._check_timers()
                    self._changed.notify_all()
                if self._is_abandoned:
                    self._write_reserve()
                    self._log.post(StepOverdue(self._rank))
                    return
            self._log.post(LeftLoop(self._rank))
        except Exception as error:
            with self._changed:
                self._error = error
                self._changed.notify_all()

    def _read(self) -> None:
        for message in self._log.read():
            if isinstance(message, StepRequest):
                self._answer(message)
            elif isinstance(message, RequestAnswer) and message.index in self._undecided:
                self._undecided[message.index].steps_by_rank[message.rank] = message.steps
            elif isinstance(message, BytesInMotion):
                self._last_motion = time.monotonic()
            elif isinstance(message, StepAbandoned):
                self._is_abandoned = True
            elif isinstance(message, LeftLoop):
                self._any_left_loop = True
            self._decide_requests()  # after each message, so that all decide on the same prefix of the log

    def _answer(self, request: StepRequest) -> None:
        if request.steps is not None:
            self._schedule.add(request, request.steps)
            return
        if request.kind == "preemption":
            if self._preemption_time is not None:  # a launcher signals every process
                return
            self._preemption_time = time.monotonic()
            if self._elastic is not None:  # an exchange may take longer than the scheduler waits
                self._elastic.leave()
        self._undecided[self._num_requests] = _UndecidedRequest(request)
        self._log.post(RequestAnswer(self._rank, self._num_requests, self._next_boundary))
        self._num_requests += 1

    def _decide_requests(self) -> None:
        if self._any_left_loop:  # it has passed every step
            self._undecided.clear()
        for index, undecided in list(self._undecided.items()):
            if len(undecided.steps_by_rank) == self._num_workers:
                del self._undecided[index]
                self._schedule.add(undecided.request, max(undecided.steps_by_rank.values()))

    def _check_timers(self) -> None:
        now = time.monotonic()
        if now >= self._next_checkpoint_time and self._rank == 0:
            self._next_checkpoint_time = math.inf  # until that checkpoint is saved
            self._log.post(StepRequest("checkpoint"))
        is_in_step = self._step_start < math.inf
        is_long_exchange = is_in_step and transfer_count() - self._transfers_before_step >= _LONG_TRANSFER_COUNT
        if self._period and is_long_exchange and not self._has_requested_reserves:
            self._has_requested_reserves = True
            self._log.post(StepRequest("reserve"))
        if self._preemption_time is not None and not self._is_abandoned:
            self._check_preempted_step(now - max(self._preemption_time, self._step_start), now - self._last_motion)

    def _check_preempted_step(self, seconds_waited: float, seconds_without_motion: float) -> None:
        has_recent_copy = self._period > 0 and self._next_boundary - self._copied_steps <= self._period
        if has_recent_copy and seconds_waited > _RESERVE_SECONDS:
            self._is_abandoned = True
            self._log.post(StepAbandoned())
            return
        if transfer_count() >= self._transfers_reported + _LONG_TRANSFER_COUNT:
            self._transfers_reported = transfer_count()
            self._log.post(BytesInMotion())
        patience = max(MIN_PATIENCE_SECONDS, _PATIENCE_STEPS * self._longest_step)
        if min(seconds_waited, seconds_without_motion) > patience:
            self._preemption_time = math.inf  # say it once
            self._log.post(StepOverdue(self._rank))
