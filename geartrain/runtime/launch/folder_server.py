"""Lets the ranks on other machines save their checkpoints in the run folder of rank 0, through the launch's store.

Rank 0 trusts no request. A rank can read only checkpoints, and write only the files that bear its number, while their
checkpoint is being saved. No request follows or creates a link. See `remote_folder.py` for the other end.
"""

from __future__ import annotations

import errno
import itertools
import os
import re
import shutil
import stat
import threading
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from pathlib import Path
from typing import Any, Literal

from pydantic import BaseModel, Field, NonNegativeInt

from geartrain.checkpoint.files import METADATA_FILE
from geartrain.runtime.launch.owned_keys import owned_key

PIECE_BYTES = 2**22  # PyTorch's store refuses values of more than 8 MiB
FOREVER = timedelta(days=365)

_MAX_INDEX_BYTES = 2**28
_NAME = r"\.?\w[\w.-]*"
_RUN = r"(?:(?!\.)[^/\\\0]+/)?"  # a comparison has a folder for each run
_SAVE = r"(?:checkpoints/step-[0-9]{8,}|\.final-weights-[0-9a-f]{12})"
_READABLE = re.compile(rf"{_RUN}(?:checkpoints|checkpoints/log/{_NAME}|{_SAVE}(?:/{_NAME}){{0,3}})")


class FileRequest(BaseModel):
    """The first line of a request. The bytes to `write` follow it.

    Attributes:
        offset: Where to read or write. A file is written from start to end, and `size` bytes are read.
        target: The new name, for `rename`.
    """

    method: Literal["info", "list", "read", "write", "rename", "remove"]
    path: str = Field(max_length=1024)
    offset: NonNegativeInt = 0
    size: int = Field(default=0, ge=0, le=PIECE_BYTES)
    target: str = Field(default="", max_length=1024)


class FileEntry(BaseModel):
    """A file or a folder, as fsspec describes it."""

    name: str
    size: int
    type: Literal["file", "directory"]


class FileAnswer(BaseModel):
    """The first line of an answer. The bytes that were read follow it."""

    entries: list[FileEntry] = []
    error_number: int = 0
    error: str = ""


def request_key(rank: int, number: int) -> str:
    """Return where in the store `rank` puts a request. It numbers them from 0."""
    return owned_key(rank, f"request-{number}")


def answer_key(rank: int, number: int) -> str:
    """Return where in the store it finds the answer."""
    return owned_key(0, f"answer-{rank}-{number}")


class FolderServer:
    """Answers one rank's requests in a thread, until it is closed.

    Args:
        connect: Returns a new connection to the store, under a prefix that only this folder uses.
    """

    def __init__(self, folder: Path, rank: int, connect: Callable[[], Any]) -> None:
        self._access = RankAccess(folder, rank)
        self._rank = rank
        self._connect = connect
        self._number = 0
        self._is_closed = False
        self._thread = threading.Thread(target=self._serve, name=f"files of rank {rank}", daemon=True)
        self._thread.start()

    def close(self) -> None:
        """End the thread. One that wakes up in native code while the interpreter exits would abort the process."""
        self._is_closed = True
        with suppress(RuntimeError):
            self._connect().set(request_key(self._rank, self._number), "")
            self._thread.join(1.0)

    def _serve(self) -> None:
        with suppress(RuntimeError):  # the store has gone
            store = self._connect()
            for number in itertools.count():
                self._number = number
                key = request_key(self._rank, number)
                if not self._is_closed:
                    store.wait([key], FOREVER)
                if self._is_closed:
                    return
                store.set(answer_key(self._rank, number), self._access.answer(store.get(key)))
                store.delete_key(key)
                store.delete_key(answer_key(self._rank, number - 1))


class RankAccess:
    """What one rank may do in `folder`."""

    def __init__(self, folder: Path, rank: int) -> None:
        self._folder = folder.absolute()
        rank_files = rf"(?:\.staging/)?rank-{rank:03d}/(?:state\.json|state\.safetensors|\.metadata(?:\.tmp)?)"
        self._own_state = re.compile(rf"({_RUN}{_SAVE})/(?:__{rank}_0\.distcp|{rank_files})")
        self._own_log = re.compile(rf"({_RUN}checkpoints)/log/([0-9]{{8,}})-{rank:03d}\.json")

    def answer(self, message: bytes) -> bytes:
        """Carry out a request, and return its answer."""
        header, _, data = message.partition(b"\n")
        try:
            result = self._execute(FileRequest.model_validate_json(header), data)
            answer, data = (FileAnswer(), result) if isinstance(result, bytes) else (FileAnswer(entries=result), b"")
        except OSError as error:
            answer, data = FileAnswer(error_number=error.errno or errno.EIO, error=error.strerror or ""), b""
        except (ValueError, OverflowError):
            answer, data = FileAnswer(error_number=errno.EINVAL, error="the request is invalid"), b""
        return answer.model_dump_json().encode() + b"\n" + data

    def _execute(self, request: FileRequest, data: bytes) -> bytes | list[FileEntry]:
        match request.method:
            case "info":
                return [self._describe(request.path)]
            case "list":
                return self._list(request.path)
            case "read":
                with self._readable(request.path).open("rb") as file:
                    file.seek(request.offset)
                    return file.read(request.size)
            case "write":
                self._write(self._writable(request.path), request.offset, data)
            case "rename":
                self._writable(request.path).replace(self._writable(request.target))
            case "remove":
                self._writable(request.path).unlink()
        return []

    def _describe(self, name: str) -> FileEntry:
        status = self._readable(name).stat()
        return FileEntry(name=name, size=status.st_size, type="directory" if stat.S_ISDIR(status.st_mode) else "file")

    def _list(self, name: str) -> list[FileEntry]:
        path = self._readable(name)
        entries = []
        for child in [f"{name}/{each}" for each in os.listdir(path)] if path.is_dir() else [name]:
            with suppress(FileNotFoundError, PermissionError):
                entries.append(self._describe(child))
        return entries

    def _write(self, path: Path, offset: int, data: bytes) -> None:
        path.parent.mkdir(parents=True, exist_ok=True)
        if offset == 0:
            path.unlink(missing_ok=True)  # and not truncate, since a backup may share it as a hard link
        size = offset + len(data)
        if path.suffix not in (".distcp", ".safetensors") and size > _MAX_INDEX_BYTES:
            raise OSError(errno.EFBIG, os.strerror(errno.EFBIG))
        if size > shutil.disk_usage(path.parent).free - len(data):
            raise OSError(errno.ENOSPC, "the file would take more than half of the free space on the first machine")
        with path.open("ab") as file:
            if file.tell() != offset:
                raise ValueError("a file has no gaps")
            file.write(data)
            if len(data) < PIECE_BYTES:  # the last piece
                file.flush()
                os.fsync(file.fileno())

    def _readable(self, name: str) -> Path:
        if not _READABLE.fullmatch(name):
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT))
        return self._without_links(name)

    def _writable(self, name: str) -> Path:
        save = None
        if state := self._own_state.fullmatch(name):
            save = self._without_links(state[1])
        elif log := self._own_log.fullmatch(name):
            save = self._without_links(f"{log[1]}/step-{log[2]}")
        if save is None or not save.is_dir() or (save / METADATA_FILE).exists():
            raise PermissionError(errno.EACCES, "a rank writes only its own files of an unfinished checkpoint")
        return self._without_links(name)

    def _without_links(self, name: str) -> Path:
        path = self._folder
        for part in name.split("/"):
            path /= part
            if path.is_symlink() or path.is_fifo():
                raise PermissionError(errno.EACCES, "it is a link, or not a regular file")
        return path
