"""Coordination outside process groups: message logs shared by all ranks, RNG state, the clock and event logs.

Strategies should not use this module. Its operations take no virtual time and do not count as traffic, but time spent
waiting for other ranks does count.
"""

from __future__ import annotations

import base64
import io
import json
from abc import ABC, abstractmethod
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, ClassVar, Generic, Literal, TypeVar

import torch

from geartrain.core.trace.incremental_logs import LogSegment, LogSegmenter
from geartrain.core.trace.rank_log import RankLog

_T = TypeVar("_T")

LoopEvent = Literal["step begin", "step end", "pause", "resume", "finish", "gather"]
"""Why the training loop reads the clock."""

PROGRESS_LOG_NAME = "progress"
FIRST_STEP_LOG_NAME = "first steps"
MEMBERSHIP_LOG_NAME = "members"
CHECKPOINT_LOG_NAME = "checkpoint"
CHECKPOINT_WRITE_LOG_NAME = "checkpoint writes"
REQUEST_LOG_NAME = "requests"
CONTROL_LOG_NAMES = (
    PROGRESS_LOG_NAME,
    MEMBERSHIP_LOG_NAME,
    CHECKPOINT_LOG_NAME,
    CHECKPOINT_WRITE_LOG_NAME,
    REQUEST_LOG_NAME,
)
"""Names of the shared logs through which ranks coordinate. A worker's failure is announced in each of them."""


class CoordinationMessage:
    """Base class of the messages in a `CoordinationLog`, which are frozen dataclasses of JSON values."""

    _types: ClassVar[dict[str, type[CoordinationMessage]]] = {}

    def __init_subclass__(cls) -> None:
        CoordinationMessage._types[cls.__name__] = cls

    def to_json(self) -> str:
        """Return the text in which the message crosses the network."""
        return json.dumps([type(self).__name__, vars(self)])

    @staticmethod
    def from_json(text: str | bytes) -> CoordinationMessage:
        """Parse the output of `to_json`. Tuples become lists. Untrusted text is safe: it only builds messages."""
        name, values = json.loads(text)
        return CoordinationMessage._types[name](**values)


@dataclass(frozen=True)
class WorkerLost(CoordinationMessage):
    """Posted by the engine when the run continues without this worker."""

    rank: int


@dataclass(frozen=True)
class _ValueSent(CoordinationMessage):
    """The result of `dump_value`, in Base64."""

    data: str


def dump_value(value: Any) -> bytes:
    """Serialize tensors and plain values."""
    buffer = io.BytesIO()
    torch.save(value, buffer)
    return buffer.getvalue()


def load_value(data: bytes) -> Any:
    """Load the output of `dump_value` onto the CPU. Untrusted data is safe: it runs no code."""
    return torch.load(io.BytesIO(data), map_location="cpu", weights_only=True)


class LogSummary(ABC):
    """What follows from the messages of a log, and from nothing else. See `CoordinationLog.summarize`."""

    @abstractmethod
    def follow(self, messages: Iterable[CoordinationMessage]) -> bool:
        """Update the summary with new messages. Return whether to wake the ranks that wait for it."""


Summary = TypeVar("Summary", bound=LogSummary)
_Shared = TypeVar("_Shared")


class SummaryReader(Generic[Summary]):
    """Keeps a summary up to date with a log. Callers must not modify it, since other ranks may share it."""

    def __init__(self, log: CoordinationLog, summary: Summary) -> None:
        self._log = log
        self._summary = summary

    def read(self) -> Summary:
        """Return the summary of all messages so far."""
        self._summary.follow(self._log.read())
        return self._summary

    def wait(self) -> Summary:
        """Block until the summary may have news since the last `read` or `wait`, and return it."""
        self._summary.follow(self._log.wait())
        return self._summary


class CoordinationLog(ABC):
    """An append-only log that all ranks write to and read in the same order.

    A rank that posts and then reads sees every entry before its own, so decisions based on a prefix of the log agree
    across ranks. Each handle must be used by a single thread.
    """

    @abstractmethod
    def post(self, entry: CoordinationMessage) -> None: ...

    @abstractmethod
    def read(self) -> list[CoordinationMessage]:
        """Return the entries that this handle has not read yet."""

    @abstractmethod
    def wait(self) -> list[CoordinationMessage]:
        """Block until there are unread entries, and return them."""

    def summarize(self, summary_type: type[Summary], *args: Hashable) -> SummaryReader[Summary]:
        """Return a reader of `summary_type(*args)`. From then on, use this handle only to post.

        Prefer this to `read` and `wait` for a log to which every rank posts. Ranks in one process share the summary,
        so each message is looked at once, and wakes them only if it matters.
        """
        return SummaryReader(self, summary_type(*args))

    def discard_old_entries(self) -> None:
        """Free the entries that this handle had read at the last such call. All readers must have read since then."""
        return


class Meeting(ABC):
    """A place at which each simulated worker leaves one value. Lists of the values are in rank order.

    Attributes:
        first_value: What the first worker has left, or None.
    """

    first_value: Any = None

    @abstractmethod
    def leave(self, value: Any) -> list[Any] | None:
        """Contribute `value` without waiting. The last worker to arrive gets all values, and the others None."""

    @abstractmethod
    def wait(self, value: Any, combine: Callable[[list[Any]], _T]) -> _T:
        """Contribute `value`, wait for the other workers, and return `combine(values)`, which is computed once."""


class Availability(ABC):
    """Which workers are available at the caller's time, by the events of a simulated cluster.

    Attributes:
        detection_seconds: The time until the others notice that a worker has died.
    """

    absent_at_start: frozenset[int]
    detection_seconds: float

    @abstractmethod
    def absent(self) -> set[int]:
        """Return the workers that have died or left, or have yet to join."""

    @abstractmethod
    def last_deaths(self) -> Mapping[int, float]:
        """Return when each worker has last died, if it ever has."""

    @abstractmethod
    def next_arrival(self) -> tuple[float, Sequence[int]] | None:
        """Return when the next workers join, with their ranks, or None if none ever will."""


class ControlPlane(ABC):
    """Interface through which ranks coordinate checkpointing, early stopping and fault handling.

    Attributes:
        has_virtual_clock: Whether the clock runs in virtual time.
        shares_memory: Whether the ranks are threads of one process.
        elastic: Whether the run continues after a worker is killed. If so, the engine also posts to the control logs.
        availability: Set if nodes may leave and join during the run; see `Roster`.
    """

    has_virtual_clock: bool
    shares_memory: bool = False
    elastic: bool = False
    availability: Availability | None = None

    @abstractmethod
    def open_coordination_log(self, name: str) -> CoordinationLog:
        """Open the append-only message log `name` that all ranks share, to be read from its first entry."""

    @abstractmethod
    def random_state(self) -> dict[str, Any]:
        """Return the state of this rank's generators: those of `Context.rng` and the engine's own."""

    @abstractmethod
    def load_random_state(self, state: Mapping[str, Any]) -> None: ...

    @abstractmethod
    def resume_clock_at(self, timestamp: float) -> None:
        """Set the clock to `timestamp` seconds. All ranks must call this at the same point before resuming."""

    def send_value(self, key: str, value: Any) -> None:
        """Send a copy of tensors and plain values to the one rank that receives `key`. Each key is used once."""
        self.open_coordination_log(key).post(_ValueSent(base64.b64encode(dump_value(value)).decode()))

    def receive_value(self, key: str) -> Any:
        """Wait until another rank, or this one, has sent `key`, and return its value."""
        (entry,) = self.open_coordination_log(key).wait()
        assert isinstance(entry, _ValueSent), "nothing else is posted there"
        return load_value(base64.b64decode(entry.data))

    def fetch_add(self, name: str, amount: int) -> int:
        """Atomically add to a counter that all ranks of a run share, and return its previous value. It starts at 0."""
        raise NotImplementedError

    def meeting(self, name: str) -> Meeting:
        """Return the meeting that all workers know by `name`. Needs `shares_memory`."""
        raise NotImplementedError

    def compute_once(self, key: Hashable, compute: Callable[[], _Shared]) -> _Shared:
        """Return `compute()`, cached under `key`. Ranks in one process share the value, so do not modify it."""
        return compute()

    def loop_time(self, now: Callable[[], float], event: LoopEvent) -> float:
        """Read the clock, with `now`, for the loop's own measurements.

        They do not affect training, so a simulation that reads the clock only in this way can be replayed.
        """
        return now()

    @abstractmethod
    def current_rank_log(self) -> RankLog:
        """Return the record of this rank's activity so far. Its lists may be the engine's own rather than copies."""

    def limit_rank_log(self, max_entries: int) -> None:
        """End this rank's trace after `max_entries`. A process also moves its log out of memory."""
        return

    def is_preempted(self) -> bool:
        """Return whether a signal has asked ranks that share a process to save and exit. It may come at any time."""
        return False

    def next_log_segment(self, segmenter: LogSegmenter) -> LogSegment:
        """Return the entries of this rank's log that have finished since the last call."""
        return segmenter.next_segment(self.current_rank_log(), self.link_bytes())

    def link_bytes(self) -> dict[str, float]:
        """Return the bytes sent over each link so far. Empty if the engine does not model links."""
        return {}


class SubgroupControlPlane(ControlPlane):
    """The control plane of a part of a run's ranks, such as a sharded replica, which cannot lose one of them."""

    def __init__(self, parent: ControlPlane) -> None:
        self._parent = parent
        self.has_virtual_clock = parent.has_virtual_clock

    def open_coordination_log(self, name: str) -> CoordinationLog:
        return self._parent.open_coordination_log(name)

    def random_state(self) -> dict[str, Any]:
        return self._parent.random_state()

    def load_random_state(self, state: Mapping[str, Any]) -> None:
        self._parent.load_random_state(state)

    def resume_clock_at(self, timestamp: float) -> None:
        self._parent.resume_clock_at(timestamp)

    def current_rank_log(self) -> RankLog:
        return self._parent.current_rank_log()

    def is_preempted(self) -> bool:
        return self._parent.is_preempted()
