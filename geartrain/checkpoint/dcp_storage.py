"""PyTorch's checkpoint writer, and a reader of its files, for a folder on a disk or at a URL."""

from __future__ import annotations

import hashlib
import io
import os
import pickletools
import struct
import zipfile
from collections.abc import Generator
from contextlib import contextmanager
from itertools import groupby
from pathlib import Path
from typing import IO, Any

import torch
from torch import Tensor
from torch.distributed.checkpoint.default_planner import DefaultLoadPlanner
from torch.distributed.checkpoint.filesystem import FileSystem, FileSystemWriter
from torch.distributed.checkpoint.metadata import Metadata

from geartrain.common.progress import note_progress
from geartrain.common.storage import exists, is_remote, make_directories

_Name = str | os.PathLike[str]

_ZIP_HEADER = struct.Struct("<26xHH")  # ends with the lengths of the two fields between it and the content
_PLAIN_TENSORS = [("GLOBAL", f"torch._utils _rebuild_tensor_v{version}") for version in (2, 3)]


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


def read_shards(folder: Path, metadata: Metadata, planner: DefaultLoadPlanner) -> None:
    """Fill the planner's tensors from the files in `folder`, reading only the byte ranges that are needed.

    PyTorch's reader would unpickle each shard, which another machine may have written.
    """
    requests = [(metadata.storage_data[item.storage_index], item) for item in planner.create_local_plan().items]
    requests.sort(key=lambda request: (request[0].relative_path, request[0].offset))
    for name, in_file in groupby(requests, lambda request: request[0].relative_path):
        with (folder / name).open("rb") as file:
            file_size = file.seek(0, os.SEEK_END)
            for location, item in in_file:
                file.seek(location.offset)
                saved = io.BytesIO(file.read(min(location.length, file_size)))
                target = planner.resolve_tensor(item).detach()
                shard = _parse_saved_tensor(saved, target.dtype)
                for dim, (start, length) in enumerate(zip(item.storage_offsets, item.lengths, strict=True)):
                    shard = shard.narrow(dim, start, length)
                target.copy_(shard.view(target.shape))


def _parse_saved_tensor(saved: io.BytesIO, dtype: torch.dtype) -> Tensor:
    """Return a view of the plain tensor that `torch.save` has written. Raises an error if there is none."""
    records = {record.filename.partition("/")[2]: record for record in zipfile.ZipFile(saved).infolist()}
    data = saved.getbuffer()

    def content(name: str) -> memoryview:
        start = records[name].header_offset  # PyTorch never compresses a record
        start += _ZIP_HEADER.size + sum(_ZIP_HEADER.unpack_from(data, start))
        return data[start : start + records[name].file_size]

    opcodes = [(opcode.name, argument) for opcode, argument, _ in pickletools.genops(bytes(content("data.pkl")))]
    if opcodes[1] not in _PLAIN_TENSORS:
        raise ValueError(f"a shard is not a plain tensor, but {opcodes[1][1]!r:.80}")
    # The reference to the storage is followed by the offset, the shape and the strides, which are the only numbers.
    after_storage = opcodes[opcodes.index(("BINPERSID", None)) :]
    offset, *numbers = (int(value or 0) for name, value in after_storage if name.startswith(("BININT", "LONG1")))
    shape, strides = numbers[: len(numbers) // 2], numbers[len(numbers) // 2 :]
    if 0 in shape:
        return torch.empty(shape, dtype=dtype, device="cpu")
    return torch.frombuffer(content("data/0"), dtype=dtype).as_strided(shape, strides, offset)
