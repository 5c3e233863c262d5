"""Coordination of real processes outside their process groups, through the launcher's key-value store."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from datetime import timedelta
from functools import cached_property
from typing import Any
from weakref import WeakKeyDictionary

import torch

from geartrain.core.context import Context
from geartrain.core.control_plane import ControlPlane, CoordinationLog, CoordinationMessage
from geartrain.core.trace.incremental_logs import LogSegment, LogSegmenter
from geartrain.core.trace.rank_log import RankLog
from geartrain.runtime.launch.log_spill import LogSpill
from geartrain.runtime.launch.rank_log_recorder import RankLogRecorder

_NO_TIMEOUT = timedelta(days=365)
_MAX_VALUE_BYTES = 2**22  # PyTorch's store refuses values of more than 8 MiB


def coordination_log_prefix(name: str) -> str:
    """Return the key prefix under which the store holds the named log of coordination messages between ranks."""
    return f"ledger-{name}"


def append_coordination_message(store: Any, entry: CoordinationMessage) -> None:
    """Append a coordination message to the log that all ranks share through the key-value `store`."""
    store.set(str(store.add("count", 1)), entry.to_json())


def read_messages(store: Any, num_read: int) -> list[CoordinationMessage]:
    """Return the coordination messages in `store` that follow the first `num_read`."""
    last = store.add("count", 0)
    # An index may be reserved before its entry is written; `get` waits for it.
    return [CoordinationMessage.from_json(store.get(str(number))) for number in range(num_read + 1, last + 1)]


class StoreCoordinationLog(CoordinationLog):
    """Append-only log of coordination messages between ranks, kept in a key-value store in one global order.

    Args:
        store: Prefixed store, on a connection that nothing else uses while this log waits.
        recorder: Records the time spent blocked.
        name: Label for that time.
    """

    def __init__(self, store: Any, recorder: RankLogRecorder, name: str) -> None:
        self._store = store
        self._recorder = recorder
        self._name = name
        self._num_read = 0
        self._num_old = 0
        self._num_discarded = 0
        self._is_closed = False

    def post(self, entry: CoordinationMessage) -> None:
        append_coordination_message(self._store, entry)

    def read(self) -> list[CoordinationMessage]:
        entries = read_messages(self._store, self._num_read)
        self._num_read += len(entries)
        return entries

    def wait(self) -> list[CoordinationMessage]:
        with self._recorder.record_blocked_time(self._name):
            if not self._is_closed:
                self._store.wait([str(self._num_read + 1)], _NO_TIMEOUT)
        if self._is_closed:
            raise EOFError("the run has ended")
        self._recorder.arrivals += 1
        return self.read()

    def close(self, store: Any) -> None:
        """Make `wait` raise, by writing the key that it waits for through another connection, `store`."""
        self._is_closed = True
        store.set(str(self._num_read + 1), "")

    def discard_old_entries(self) -> None:
        for number in range(self._num_discarded + 1, self._num_old + 1):
            self._store.delete_key(str(number))
        self._num_discarded = self._num_old
        self._num_old = self._num_read


@dataclass(frozen=True)
class _ClockReading(CoordinationMessage):
    """The time on a rank's clock, in seconds."""

    time: float


class RealControlPlane(ControlPlane):
    """Lets a rank process exchange coordination messages and save or restore its RNG state and clock.

    Args:
        ctx: This rank's context, which creates generators on demand.
        generators: The generators created so far.
        make_store: Returns the launcher's store under a prefix, on a new connection.
    """

    has_virtual_clock = False

    def __init__(
        self,
        ctx: Context,
        recorder: RankLogRecorder,
        generators: dict[str, torch.Generator],
        make_store: Callable[[str], Any],
    ) -> None:
        self._ctx = ctx
        self._recorder = recorder
        self._generators = generators
        self._make_store = make_store
        self._name_by_log = WeakKeyDictionary[StoreCoordinationLog, str]()

    def open_coordination_log(self, name: str) -> CoordinationLog:
        log = StoreCoordinationLog(self._make_store(coordination_log_prefix(name)), self._recorder, name)
        self._name_by_log[log] = name
        return log

    def send_value(self, key: str, value: Any) -> None:
        from geartrain.runtime.launch.messages import encode_message  # few strategies send values

        data = encode_message(value)
        starts = range(0, len(data), _MAX_VALUE_BYTES)
        for index, start in enumerate(starts):
            self._value_store.set(f"{key}/{index}", data[start : start + _MAX_VALUE_BYTES])
        self._value_store.set(key, str(len(starts)))

    def receive_value(self, key: str) -> Any:
        from geartrain.runtime.launch.messages import decode_message

        store = self._value_store
        with self._recorder.record_blocked_time(key):
            store.wait([key], _NO_TIMEOUT)
        self._recorder.arrivals += 1
        keys = [f"{key}/{index}" for index in range(int(store.get(key)))]
        data = b"".join(store.get(part) for part in keys)
        for part in (key, *keys):
            store.delete_key(part)
        return decode_message(data)

    def fetch_add(self, name: str, amount: int) -> int:
        return int(self._value_store.add(name, amount)) - amount

    @cached_property
    def _value_store(self) -> Any:
        return self._make_store("values")

    def close_logs(self) -> None:
        """End all waits for coordination messages. This spoils the logs, so all ranks must have finished."""
        for log, name in list(self._name_by_log.items()):
            log.close(self._make_store(coordination_log_prefix(name)))

    def random_state(self) -> dict[str, Any]:
        return {"streams": {purpose: generator.get_state() for purpose, generator in self._generators.items()}}

    def load_random_state(self, state: Mapping[str, Any]) -> None:
        for purpose, stream in state["streams"].items():
            self._ctx.rng(purpose).set_state(stream)

    def resume_clock_at(self, timestamp: float) -> None:
        # Rank 0 posts its time once all ranks are ready, and all use it so that their clocks agree.
        ready = self.open_coordination_log("resume clock")
        time_log = self.open_coordination_log("the moment")
        ready.post(_ClockReading(self._recorder.now()))
        if self._ctx.rank == 0:
            num_ready = 0
            while num_ready < self._ctx.world_size:
                num_ready += len(ready.wait())
            time_log.post(_ClockReading(self._recorder.now()))
        reading = time_log.wait()[0]
        assert isinstance(reading, _ClockReading), "nothing else is posted there"
        self._recorder.set_time_origin(self._recorder.origin + reading.time - timestamp)

    def current_rank_log(self) -> RankLog:
        return self._recorder.snapshot()

    def limit_rank_log(self, max_entries: int) -> None:
        self._recorder.spill = LogSpill(self._recorder.log, max_entries)

    def next_log_segment(self, segmenter: LogSegmenter) -> LogSegment:
        if self._recorder.spill is None:
            return super().next_log_segment(segmenter)
        finished = self._recorder.new_spilled_entries()
        pending = tuple(op for op in list(self._recorder.log.ops) if op.done < 0)
        return LogSegment(segmenter.process, segmenter.since, finished, pending, self.link_bytes())
