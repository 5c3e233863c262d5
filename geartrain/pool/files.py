"""Sends a job's files. A machine asks for the contents that it lacks, and verifies them by the launcher's hashes."""

from __future__ import annotations

import asyncio
import hashlib
import os
import shutil
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from pydantic import BaseModel

from geartrain.common.errors import RunError
from geartrain.common.input_files import hash_file
from geartrain.pool.messages import CHUNK_BYTES, ChunkRequest, FileContent

_MAX_SNAPSHOT_BYTES = 2**26
_PARALLEL_REQUESTS = 16
_RETRY_SECONDS = 5.0


class KnownHash(BaseModel):
    """The hash of a large file, for as long as its size and its time of change stay the same."""

    content: FileContent
    changed_ns: int


class FileSource:
    """The launcher's side. It keeps small files in memory, so the user can edit them while a machine joins late.

    Attributes:
        hashes: Those of the large files, by their local path, which the next run need not read again.
    """

    def __init__(self) -> None:
        self.hashes: dict[str, KnownHash] = {}
        self._contents: dict[str, bytes | Path] = {}

    def add_files(self, files: Mapping[str, Path], known: Mapping[str, KnownHash]) -> dict[str, FileContent]:
        """Offer local files, and return their contents by the same names."""
        contents = {}
        snapshot_bytes = 0
        statuses = {name: path.stat() for name, path in files.items()}
        for name in sorted(files, key=lambda name: statuses[name].st_size):
            status = statuses[name]
            snapshot_bytes += status.st_size
            if snapshot_bytes <= _MAX_SNAPSHOT_BYTES:
                content = self.add_bytes(files[name].read_bytes())
            else:
                content = self._add_large_file(files[name], status, known.get(str(files[name])))
            contents[name] = content.replace(is_executable=bool(status.st_mode & 0o100))
        return contents

    def add_bytes(self, data: bytes) -> FileContent:
        """Offer bytes that no file has."""
        content = FileContent(sha256=hashlib.sha256(data).hexdigest(), size=len(data))
        self._contents[content.sha256] = data
        return content

    def copy(self, content: FileContent, target: Path) -> None:
        """Write an offered content to a new file of this machine."""
        offered = self._contents[content.sha256]
        if isinstance(offered, bytes):
            target.write_bytes(offered)
        else:
            shutil.copyfile(offered, target)

    def answer(self, request: ChunkRequest) -> bytes | None:
        """Return the answer to a request, or None if it is for something that this job does not offer."""
        content = self._contents.get(request.sha256)
        if content is None:
            return None
        data = b""  # of a file that has disappeared. The machine notices, as it does any other change.
        if isinstance(content, bytes):
            data = content[request.offset : request.offset + CHUNK_BYTES]
        else:
            with suppress(OSError, ValueError), content.open("rb") as file:
                file.seek(request.offset)
                data = file.read(CHUNK_BYTES)
        return request.encode() + b"\n" + data

    def _add_large_file(self, path: Path, status: os.stat_result, known: KnownHash | None) -> FileContent:
        if known is None or (known.content.size, known.changed_ns) != (status.st_size, status.st_ctime_ns):
            known = KnownHash(
                content=FileContent(sha256=hash_file(path), size=status.st_size), changed_ns=status.st_ctime_ns
            )
        self.hashes[str(path)] = known
        if not isinstance(self._contents.get(known.content.sha256), bytes):  # an earlier path may be gone
            self._contents[known.content.sha256] = path
        return known.content


class FileCache:
    """A machine's side: the contents that it has received, by their hash.

    Args:
        send: Publishes a request. The caller passes the answers to `handle_answer`.
    """

    def __init__(self, folder: Path, send: Callable[[bytes], Awaitable[None]]) -> None:
        self._folder = folder
        self._send = send
        self._pending: dict[bytes, asyncio.Future[bytes]] = {}
        self._slots = asyncio.Semaphore(_PARALLEL_REQUESTS)
        self._num_requests = 0
        self._last_answered = 0  # the number of the newest request that has an answer

    def path(self, content: FileContent) -> Path:
        """Return where a content is, once it has been fetched."""
        return self._folder / content.sha256

    def copy(self, content: FileContent, target: Path) -> None:
        """Write a content that has been fetched to a new file."""
        shutil.copyfile(self.path(content), target)

    def missing(self, files: Mapping[str, FileContent]) -> dict[str, FileContent]:
        """Return the contents that must be fetched, each under one of its names."""
        names = {}
        for name, content in files.items():
            try:
                os.utime(self.path(content))  # see `MachineFolder.make_room`
            except FileNotFoundError:
                names[content.sha256] = name
        return {name: files[name] for name in names.values()}

    async def fetch(self, files: Mapping[str, FileContent], on_progress: Callable[[float], None] | None = None) -> None:
        """Download what is missing, however long that takes. Raises `RunError` if a file has another hash.

        Args:
            on_progress: Gets the fraction of the missing bytes that has arrived.
        """
        missing = self.missing(files)
        queue = iter(missing.items())
        total = sum(content.size for content in missing.values())
        received = 0

        def count(num_bytes: int) -> None:
            nonlocal received
            received += num_bytes
            if on_progress is not None and received < total:
                on_progress(received / total)

        async def work() -> None:
            for name, content in queue:
                await self._fetch_file(name, content, count)

        await _run_all(work() for _ in range(_PARALLEL_REQUESTS))

    async def read(self, content: FileContent) -> bytes:
        """Download a content that must not be stored. Raises `RunError` if it has another hash."""
        requests = (ChunkRequest(sha256=content.sha256, offset=start) for start in range(0, content.size, CHUNK_BYTES))
        data = b"".join([await self._request(request) for request in requests])
        if hashlib.sha256(data).hexdigest() != content.sha256:
            raise RunError("the list of files was damaged on the way")
        return data

    def handle_answer(self, answer: bytes) -> None:
        """Process a message from the job's launcher."""
        request, _, data = answer.partition(b"\n")
        future = self._pending.get(request)
        if future is not None and not future.done():
            future.set_result(data)

    async def _fetch_file(self, name: str, content: FileContent, count: Callable[[int], None]) -> None:
        """A large file may take longer than a job, so the next one continues its download."""
        partial = self.path(content).with_suffix(".partial")
        partial.touch()
        missing = range(partial.stat().st_size // CHUNK_BYTES * CHUNK_BYTES, content.size, CHUNK_BYTES)
        offsets = iter(missing)
        unanswered = set()
        count(missing.start)

        async def work(descriptor: int) -> None:
            for offset in offsets:
                unanswered.add(offset)
                data = await self._request(ChunkRequest(sha256=content.sha256, offset=offset))
                written = os.pwrite(descriptor, data, offset)
                os.pwrite(descriptor, data[written:], offset + written)  # a full disk first only cuts a write short
                count(len(data))
                unanswered.remove(offset)

        with partial.open("r+b") as file:
            try:
                await _run_all(work(file.fileno()) for _ in missing[:_PARALLEL_REQUESTS])
            finally:
                if unanswered:
                    file.truncate(min(unanswered))
        if await asyncio.to_thread(hash_file, partial) != content.sha256:
            partial.unlink()
            raise RunError("{} was damaged on the way, or has changed since the job started", name)
        partial.replace(self.path(content))

    async def _request(self, request: ChunkRequest) -> bytes:
        payload = request.encode()
        async with self._slots:
            future = asyncio.get_running_loop().create_future()
            self._pending[payload] = future
            try:
                while not future.done():
                    self._num_requests += 1
                    serial = self._num_requests
                    await self._send(payload)
                    await self._wait_until_answered_or_lost(future, serial)
                self._last_answered = max(self._last_answered, serial)
                return bytes(future.result())
            finally:
                del self._pending[payload]

    async def _wait_until_answered_or_lost(self, future: asyncio.Future[bytes], serial: int) -> None:
        """Answers come in order, so on a slow link a request is only queued while earlier ones are being answered."""
        while not future.done():
            before = self._last_answered
            await asyncio.wait([future], timeout=_RETRY_SECONDS)
            if not before < self._last_answered < serial:
                return


async def _run_all(coroutines: Iterable[Coroutine[Any, Any, None]]) -> None:
    """Run them concurrently. If one raises, cancel the others and raise that error."""
    try:
        async with asyncio.TaskGroup() as group:
            for coroutine in coroutines:
                group.create_task(coroutine)
    except ExceptionGroup as errors:
        raise errors.exceptions[0] from None
