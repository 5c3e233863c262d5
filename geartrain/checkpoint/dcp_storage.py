"""PyTorch's checkpoint writer and reader, for a folder on a disk or at a URL."""

from __future__ import annotations

import hashlib
import io
import os
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path
from typing import IO, Any, cast

from torch.distributed.checkpoint.filesystem import FileSystem, FileSystemReader, FileSystemWriter

from geartrain.common.progress import note_progress
from geartrain.common.storage import exists, is_remote, make_directories

_Name = str | os.PathLike[str]


class _HashingStream(io.RawIOBase):
    """Hashes what is written to a file, which saves reading it back. Closing it leaves the file open."""

    def __init__(self, file: IO[bytes]) -> None:
        self._file = file
        self.digest = hashlib.sha256()

    def writable(self) -> bool:
        return True

    def write(self, data: Any) -> int:
        note_progress()  # an upload may take longer than the run's timeout
        self.digest.update(data)
        return self._file.write(data)

    def tell(self) -> int:
        return self._file.tell()

    def fileno(self) -> int:
        self._file.flush()  # the caller is about to sync it
        return self._file.fileno()


class _FolderFiles(FileSystem):
    """The files of one folder. PyTorch sees only their names, because it pickles its path into the metadata."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self.checksums: dict[str, str] = {}

    @contextmanager
    def create_stream(self, path: _Name, mode: str) -> Generator[io.IOBase, None, None]:
        if mode == "rb":
            with (self._folder / str(path)).open("rb") as source:
                yield cast(io.IOBase, source)
            return
        make_directories(self._folder)
        with (self._folder / str(path)).open("wb") as file:
            stream = _HashingStream(file)
            yield stream
        self.checksums[str(path)] = stream.digest.hexdigest()

    def rename(self, path: _Name, new_path: _Name) -> None:
        (self._folder / str(path)).rename(self._folder / str(new_path))

    def exists(self, path: _Name) -> bool:
        return exists(self._folder / str(path))

    def rm_file(self, path: _Name) -> None:
        (self._folder / str(path)).unlink()


class FolderWriter(FileSystemWriter):
    """Writes to `folder`.

    Attributes:
        checksums: The SHA-256 of each file written so far, by name.
    """

    def __init__(self, folder: Path) -> None:
        # Copying ahead would use a CUDA stream, from a thread that may run beside the training.
        super().__init__(Path(), sync_files=not is_remote(folder), per_thread_copy_ahead=0)
        files = _FolderFiles(folder)
        self.fs = files
        self.checksums = files.checksums


class FolderReader(FileSystemReader):
    """Reads from `folder`, only the byte ranges that are needed."""

    def __init__(self, folder: Path) -> None:
        super().__init__(Path())
        self.fs = _FolderFiles(folder)
