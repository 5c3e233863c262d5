"""Moves the finished entries of a rank's log to a temporary file, so that its memory does not grow with the steps."""

from __future__ import annotations

import math
import os
import pickle
import tempfile
import threading
import weakref
from collections.abc import Callable, Container
from contextlib import suppress
from dataclasses import fields
from operator import attrgetter
from typing import Any

from geartrain.core.trace.rank_log import BlockedInterval, CommOp, RankLog, Span, StepLogEntry
from geartrain.core.trace.trace_limit import TRACE_END_SPAN

_BATCH_ENTRIES = 64
_LENGTH_BYTES = 8
_DATAGRAM_MERGE_SECONDS = 1.0  # a datagram's entry looks finished, but the next packets may still be added to it

_ENTRY_TYPES: dict[str, Any] = {"ops": CommOp, "blocked": BlockedInterval, "spans": Span, "steps": StepLogEntry}
_BEGIN = {name: attrgetter("posted" if name == "ops" else "begin") for name in _ENTRY_TYPES}
# Tuples pickle several times as fast as dataclasses.
_AS_TUPLE = {name: attrgetter(*(field.name for field in fields(kind))) for name, kind in _ENTRY_TYPES.items()}


class LogSpill:
    """The part of a rank's log that is on disk. Any thread may append to the log at any time.

    Args:
        log: The log that the rank writes.
        max_entries: Once this many are on disk, later entries other than steps are dropped; see `traced_part`.

    Attributes:
        num_removed: Number of entries taken out of each list of the log.
    """

    def __init__(self, log: RankLog, max_entries: int) -> None:
        self._log = log
        self._max_entries = max_entries
        # It has no name, so it disappears with the process, and nobody else can write what is unpickled here.
        self._file = tempfile.TemporaryFile(buffering=0)  # noqa: SIM115
        # With `__del__`, the collector of cycles could reach the file first, and warn that it is still open.
        closer = weakref.finalize(self, self._file.close)
        closer.atexit = False  # other threads may still read the log at exit
        self._file_size = 0
        self._overflow = bytearray()  # continues the file once the disk has been full
        self._checkpointed_size = 0
        self._due_at: float = _BATCH_ENTRIES
        self._trace_end = math.inf
        self._lock = threading.RLock()  # a signal handler may read the log while its thread is writing
        self.num_removed = dict.fromkeys(_ENTRY_TYPES, 0)

    def is_due(self) -> bool:
        """Return whether enough entries have accumulated for a `write`."""
        return self._num_in_memory() >= self._due_at

    def _num_in_memory(self) -> int:
        log = self._log
        return len(log.ops) + len(log.blocked) + len(log.spans) + len(log.steps)

    def write(self, now: float, pending_ids: Callable[[], Container[int]], *, between_steps: bool = False) -> None:
        """Move the finished entries to the file. If the disk is full, its rest is kept in memory.

        Args:
            pending_ids: Returns the `id` of each entry that still waits for a timestamp from the GPU.
            between_steps: Move the last step too. Otherwise another thread may still be adding its loss.
        """
        with self._lock:
            if self._trace_end == math.inf and sum(self.num_removed.values()) >= self._max_entries:
                self._trace_end = now
                self._log.spans.append(Span(now, now, TRACE_END_SPAN, ""))
            seen = {name: list(getattr(self._log, name)) for name in _ENTRY_TYPES}
            if not between_steps:
                del seen["steps"][-1:]
            pending = pending_ids()
            kept: dict[str, list[Any]] = {name: [] for name in seen}
            rows: dict[str, list[Any]] = {name: [] for name in seen}
            for name, entries in seen.items():
                for entry in entries:
                    if id(entry) in pending or not _is_finished(entry, now):
                        kept[name].append(entry)
                    elif name == "steps" or _BEGIN[name](entry) <= self._trace_end:
                        rows[name].append(_AS_TUPLE[name](entry))
            if any(rows.values()):
                self._append(pickle.dumps(rows))
            for name, entries in seen.items():
                # One slice assignment keeps the entries that other threads have appended meanwhile.
                getattr(self._log, name)[: len(entries)] = kept[name]
                self.num_removed[name] += len(entries) - len(kept[name])
            self._due_at = 2 * self._num_in_memory() + _BATCH_ENTRIES

    @property
    def _size(self) -> int:
        return self._file_size + len(self._overflow)

    def _append(self, data: bytes) -> None:
        block = len(data).to_bytes(_LENGTH_BYTES) + data
        with suppress(OSError):
            if not self._overflow and os.pwrite(self._file.fileno(), block, self._file_size) == len(block):
                self._file_size += len(block)
                return
        self._overflow += block

    def _read_bytes(self, length: int, offset: int) -> bytes:
        if offset < self._file_size:
            return os.pread(self._file.fileno(), length, offset)
        start = offset - self._file_size
        return bytes(self._overflow[start : start + length])

    def read_new(self) -> RankLog:
        """Return the entries that were written since the last call."""
        with self._lock:
            log = self._read(self._checkpointed_size)
            self._checkpointed_size = self._size
        return log

    def read_all(self) -> RankLog:
        """Return the entries on disk and in memory, in the order in which they began."""
        with self._lock:
            log = self._read(0)
            for name in _ENTRY_TYPES:
                getattr(log, name).extend(getattr(self._log, name))
        for name in ("ops", "blocked"):  # they were written as they finished
            getattr(log, name).sort(key=_BEGIN[name])
        return log

    def _read(self, offset: int) -> RankLog:
        log = RankLog(self._log.rank, self._log.role, counts=dict(self._log.counts))
        while offset < self._size:
            length = int.from_bytes(self._read_bytes(_LENGTH_BYTES, offset))
            rows = pickle.loads(self._read_bytes(length, offset + _LENGTH_BYTES))
            for name, kind in _ENTRY_TYPES.items():
                getattr(log, name).extend(kind(*row) for row in rows[name])
            offset += _LENGTH_BYTES + length
        return log


def _is_finished(entry: CommOp | BlockedInterval | Span | StepLogEntry, now: float) -> bool:
    if not isinstance(entry, CommOp):
        return entry.end >= 0
    if entry.key[1:2] == ("d",):
        return 0 <= entry.done < now - _DATAGRAM_MERGE_SECONDS
    return entry.done >= 0
