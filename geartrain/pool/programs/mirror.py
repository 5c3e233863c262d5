"""Sends the changes of a mirrored folder to the other machines, and takes theirs.

The first rank of each machine keeps its folder. A push needs nothing from the other programs, because threads answer:

    offer     the changes, without contents
    answer    which contents the receiver lacks
    chunks    those contents
    answer    that they are in place

A rank that pushes before it enters a collective knows that whoever leaves the collective has its files.
"""

from __future__ import annotations

import tempfile
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, wait
from contextlib import ExitStack, suppress
from enum import IntEnum
from pathlib import Path
from typing import Any, TypeVar

from pydantic import TypeAdapter

from geartrain.common.errors import GeartrainError, RunError
from geartrain.common.job_record import Message
from geartrain.network.channel import Channel
from geartrain.pool.programs.folder import MirroredFolder, PathChange, open_without_link
from geartrain.pool.programs.paths import PARTIAL_PREFIX

_CHUNK_BYTES = 2**22
_CHUNKS_IN_FLIGHT = 4
_MAX_LIST_BYTES = 2**26
_TIME_FRACTION = 0.02  # that pushes between barriers may take
_MAX_PAUSE_SECONDS = 30.0  # between them, even so

_CHANGES = TypeAdapter(list[PathChange])
_NAMES = TypeAdapter(list[str])
_Result = TypeVar("_Result")


class _Tag(IntEnum):
    OFFER = 0
    ANSWER = 1
    CHUNK = 2
    REQUEST = 3  # asks the first rank of the same machine to push
    MISSED = 4  # asks the main node whether it has kept back any of these paths


class _PushAnswer(Message):
    wanted: tuple[int, ...] = ()
    has_unsent: bool = False


class _PeerGoneError(Exception):
    """The other machine's ranks have exited, so it needs no more files."""


class Mirror:
    """One rank's part.

    Args:
        channel: Between all ranks.
        folder: This machine's, if this is its first rank.
        gone: For each other rank, completes when it no longer answers.
    """

    def __init__(self, channel: Channel, folder: MirroredFolder | None, gone: Mapping[int, Future[Any]]) -> None:
        self._channel = channel
        self._folder = folder
        self._gone = gone
        self._machine = channel.nodes[channel.rank]
        self._first_ranks = [channel.nodes.index(machine) for machine in sorted(set(channel.nodes))]
        self._others = [machine for machine in range(len(self._first_ranks)) if machine != self._machine]
        self._folder_lock = threading.Lock()  # never held while waiting for another machine, which may be pushing too
        self._push_lock = threading.Lock()
        self._next_push_time = 0.0
        if folder is not None:
            for machine in self._others:
                self._serve(self._receive_push, self._first_ranks[machine])
            for rank, machine in enumerate(channel.nodes):
                if machine == self._machine and rank != channel.rank:
                    self._serve(self._answer_request, rank)
                elif self._machine == 0 and machine != 0:
                    self._serve(self._answer_missed, rank)

    def push_to_all(self) -> None:
        """Return when all machines have this one's changes. Raises `RunError` or `RuntimeError` if not."""
        if self._folder is not None:
            self._push(self._others)
            return
        first = self._first_ranks[self._machine]
        with self._push_lock, suppress(_PeerGoneError):
            self._channel.send(first, _Tag.REQUEST, b"")
            self._read_answer(first)

    def push_to_main(self) -> None:
        """Give the main node this machine's changes, and the others its new folders, into which they may write."""
        self._push([0])

    def push_if_due(self) -> None:
        """Call `push_to_main` now and then, so that no part of a checkpoint stays on a machine that may be lost."""
        begin = time.monotonic()
        if begin >= self._next_push_time:
            self.push_to_main()
            end = time.monotonic()
            self._next_push_time = end + min((end - begin) / _TIME_FRACTION, _MAX_PAUSE_SECONDS)

    def lacks_inputs(self, missed: list[str]) -> bool:
        """Return whether the main node has kept back any of these paths. It then names them to the user."""
        if missed:
            with self._push_lock, suppress(_PeerGoneError):
                self._channel.send(0, _Tag.MISSED, _NAMES.dump_json(missed))
                return self._read_answer(0).has_unsent
        return False

    def close(self) -> None:
        """Note the last changes for the next job, and take no more."""
        if self._folder is not None:
            with self._folder_lock:
                self._channel.close()
                with suppress(RunError):
                    self._folder.scan()
                self._folder.save_list()

    # --- sending ------------------------------------------------------------------------------------------------------

    def _push(self, receivers_of_files: Sequence[int]) -> None:
        folder = self._folder
        if folder is None or not self._others:
            return
        with self._push_lock:
            with self._folder_lock:
                folder.scan()
                folder.save_list()
            for machine in self._others:
                with self._folder_lock:
                    changes = folder.take_changes(machine, only_folders=machine not in receivers_of_files)
                if changes:
                    with suppress(_PeerGoneError):
                        self._offer(self._first_ranks[machine], changes, folder.root)

    def _offer(self, rank: int, changes: list[PathChange], root: Path) -> None:
        self._channel.send(rank, _Tag.OFFER, _CHANGES.dump_json(changes, exclude_defaults=True))
        wanted = self._read_answer(rank).wanted
        if not wanted:
            return
        in_flight = deque[Future[None]]()
        for index in wanted:
            if changes[index].kind != "file":
                raise RunError("rank {} has asked for a file that was not offered", rank)
            for chunk in _read_chunks(root / changes[index].name, changes[index].size):
                in_flight.append(self._channel.send(rank, _Tag.CHUNK, chunk))
                if len(in_flight) > _CHUNKS_IN_FLIGHT:
                    self._result(in_flight.popleft(), rank)
        self._read_answer(rank)

    def _read_answer(self, rank: int) -> _PushAnswer:
        data = self._result(self._channel.receive(rank, _Tag.ANSWER, _MAX_LIST_BYTES), rank)
        return _PushAnswer.model_validate_json(bytes(data))

    def _result(self, future: Future[_Result], rank: int) -> _Result:
        wait([future, self._gone[rank]], return_when=FIRST_COMPLETED)
        if not future.done():
            raise _PeerGoneError
        return future.result()

    # --- receiving ----------------------------------------------------------------------------------------------------

    def _serve(self, answer: Callable[[int], None], rank: int) -> None:
        def serve() -> None:
            try:
                while True:
                    answer(rank)
            except (GeartrainError, OSError, RuntimeError, ValueError) as error:
                self._channel.abort(f"cannot mirror the program's files: {error}")  # does nothing once it is closed

        threading.Thread(target=serve, name="mirror", daemon=True).start()

    def _answer_request(self, rank: int) -> None:
        self._channel.receive(rank, _Tag.REQUEST, 0).result()
        self.push_to_all()
        self._channel.send(rank, _Tag.ANSWER, _PushAnswer().encode())

    def _answer_missed(self, rank: int) -> None:
        assert self._folder is not None, "only a machine's first rank serves"
        names = _NAMES.validate_json(bytes(self._channel.receive(rank, _Tag.MISSED, _MAX_LIST_BYTES).result()))
        with self._folder_lock:
            has_unsent = self._folder.report_unsent(names, self._channel.nodes[rank])
        self._channel.send(rank, _Tag.ANSWER, _PushAnswer(has_unsent=has_unsent).encode())

    def _receive_push(self, rank: int) -> None:
        folder, writer = self._folder, self._channel.nodes[rank]
        assert folder is not None, "only a machine's first rank serves"
        changes = _CHANGES.validate_json(bytes(self._channel.receive(rank, _Tag.OFFER, _MAX_LIST_BYTES).result()))
        with self._folder_lock:
            wanted = tuple(index for index, change in enumerate(changes) if folder.consider(change, writer))
        self._channel.send(rank, _Tag.ANSWER, _PushAnswer(wanted=wanted).encode())
        for index in wanted:
            with ExitStack() as cleanup:
                descriptor, name = tempfile.mkstemp(prefix=PARTIAL_PREFIX, dir=folder.root)
                cleanup.callback(Path(name).unlink, missing_ok=True)
                if self._receive_content(rank, descriptor, changes[index].size):
                    with self._folder_lock:
                        folder.apply(changes[index], writer, Path(name))
        if wanted:
            with self._folder_lock:
                folder.save_list()
            self._channel.send(rank, _Tag.ANSWER, _PushAnswer().encode())

    def _receive_content(self, rank: int, descriptor: int, size: int) -> bool:
        """Return whether the file is complete. If not, it has changed, and will be offered again."""
        with open(descriptor, "wb") as file:
            while (missing := size - file.tell()) > 0:
                chunk = self._channel.receive(rank, _Tag.CHUNK, min(missing, _CHUNK_BYTES)).result()
                if len(chunk) == 0:
                    return False
                file.write(chunk)
        return True


def _read_chunks(path: Path, size: int) -> Iterator[bytes]:
    """Yield the first `size` bytes of a file. If it no longer has them, the last chunk is empty."""
    with suppress(OSError), open_without_link(path) as file:
        while size > 0 and (chunk := file.read(min(size, _CHUNK_BYTES))):
            size -= len(chunk)
            yield chunk
    if size > 0:
        yield b""
