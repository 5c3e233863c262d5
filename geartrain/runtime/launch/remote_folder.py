"""The run folder of rank 0, as other machines see it: `pool://run`, which checkpoints treat as a bucket."""

from __future__ import annotations

import itertools
import threading
from collections.abc import Collection, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Any, ClassVar

import fsspec
import upath
from fsspec.spec import AbstractBufferedFile
from upath.implementations.cloud import CloudPath

from geartrain.common.storage import is_remote, parse_location
from geartrain.common.torch_compat import make_prefix_store
from geartrain.runtime.launch.folder_server import (
    FOREVER,
    PIECE_BYTES,
    FileAnswer,
    FileEntry,
    FileRequest,
    FolderServer,
    answer_key,
    request_key,
)
from geartrain.runtime.launch.launch import LaunchedJob

_PROTOCOL = "pool"
_ROOT = "run"
_READ_AHEAD_BYTES = 2**20


@contextmanager
def share_folder(launch: LaunchedJob, folder: Path, remote_ranks: Collection[int]) -> Iterator[Path]:
    """Yield the path under which this process reaches rank 0's `folder`. All processes must call this.

    In the block, the paths that `remote_ranks` receive from rank 0 lead there too.
    """
    prefix = launch.new_prefix()
    spellings = launch.on_rank_zero(lambda: [folder.absolute(), folder])

    def connect() -> Any:
        return make_prefix_store(launch.store.clone(), prefix)

    with ExitStack() as stack:
        if launch.rank == 0:
            for rank in remote_ranks:
                stack.callback(FolderServer(folder, rank, connect).close)
        elif launch.rank in remote_ranks:
            _RunFiles.client = _FolderClient(connect(), launch.rank)
            folder = parse_location(f"{_PROTOCOL}://{_ROOT}/")
            stack.callback(setattr, launch, "locate", launch.locate)
            launch.locate = partial(_locate, spellings, folder)
        with launch.together(has_deadline=False):  # rank 0 answers until all have left
            yield folder


def _locate(spellings: list[Path], root: Path, path: Path) -> Path:
    for folder in spellings:
        if not is_remote(path) and path.is_relative_to(folder):
            return root.joinpath(*path.relative_to(folder).parts)
    return path


class _FolderClient:
    """Sends one request at a time to the `FolderServer` of this rank."""

    def __init__(self, store: Any, rank: int) -> None:
        self._store = store
        self._rank = rank
        self._numbers = itertools.count()
        self._lock = threading.Lock()

    def call(self, request: FileRequest, data: bytes = b"") -> tuple[list[FileEntry], bytes]:
        """Return the entries and the bytes of the answer. Raises the `OSError` that rank 0 has met."""
        with self._lock:
            number = next(self._numbers)
            self._store.set(request_key(self._rank, number), request.model_dump_json().encode() + b"\n" + data)
            self._store.wait([answer_key(self._rank, number)], FOREVER)
            header, _, data = self._store.get(answer_key(self._rank, number)).partition(b"\n")
        answer = FileAnswer.model_validate_json(header)
        if answer.error_number:
            raise OSError(answer.error_number, answer.error, request.path)
        return answer.entries, data


class _RunFiles(fsspec.AbstractFileSystem):  # type: ignore[misc]
    """The file system. fsspec creates its instances, so the client belongs to the class."""

    protocol = _PROTOCOL
    client: ClassVar[_FolderClient]

    def call(self, method: str, path: str, data: bytes = b"", **fields: Any) -> tuple[list[FileEntry], bytes]:
        request = FileRequest.model_validate({"method": method, "path": self._name(path), **fields})
        return self.client.call(request, data)

    def _name(self, path: str) -> str:
        return str(self._strip_protocol(path).partition("/")[2])

    def info(self, path: str, **_: Any) -> dict[str, Any]:
        return self._entries("info", path)[0]

    def ls(self, path: str, detail: bool = True, **_: Any) -> list[Any]:
        return [entry if detail else entry["name"] for entry in self._entries("list", path)]

    def _entries(self, method: str, path: str) -> list[dict[str, Any]]:
        return [entry.model_dump() | {"name": f"{_ROOT}/{entry.name}"} for entry in self.call(method, path)[0]]

    def mv(self, path1: str, path2: str, **_: Any) -> None:
        self.call("rename", path1, target=self._name(path2))

    def rm_file(self, path: str) -> None:
        self.call("remove", path)

    def _open(self, path: str, mode: str = "rb", **_: Any) -> _RunFile:
        return _RunFile(self, path, mode, block_size=_READ_AHEAD_BYTES if mode == "rb" else PIECE_BYTES)


class _RunFile(AbstractBufferedFile):  # type: ignore[misc]
    """An open file. It moves in pieces, so that neither end holds a large one in memory."""

    def _fetch_range(self, start: int, end: int) -> bytes:
        end = min(end, self.size)
        pieces = []
        for offset in range(start, end, PIECE_BYTES):
            pieces.append(self.fs.call("read", self.path, offset=offset, size=min(PIECE_BYTES, end - offset))[1])
        return b"".join(pieces)

    def _upload_chunk(self, final: bool = False) -> bool:
        with self.buffer.getbuffer() as data:
            # The server syncs the file after a short piece, so the last one is never a whole piece.
            for start in range(0, len(data) + final, PIECE_BYTES):
                self.fs.call("write", self.path, bytes(data[start : start + PIECE_BYTES]), offset=self.offset + start)
        return True


fsspec.register_implementation(_PROTOCOL, _RunFiles, clobber=True)
upath.registry.register_implementation(_PROTOCOL, CloudPath, clobber=True)  # it has buckets, and needs no folders
