"""What a pool stores on a machine that runs `join`, and when it is deleted.

machines/NAME/files/SHA256    the received contents. Those that a job does not use are limited in size and age
machines/NAME/jobs/ID/        the `JobFolder` of one start of a script, which goes when the script has ended
machines/NAME/cache/          the "~/.cache" of such a folder, on a machine that has none
machines/NAME/node.log        the output of the last start. `last-output.txt` has the end of the job's, without secrets
machines/NAME/node-gpuN.log   that of the node on a further card
"""

from __future__ import annotations

import errno
import os
import shutil
import stat
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from filelock import FileLock, Timeout

from geartrain.common.errors import ConfigurationError, RunError
from geartrain.common.units import format_size
from geartrain.elastic.protocol import random_id
from geartrain.pool.logs import LAST_OUTPUT_FILE
from geartrain.pool.messages import Manifest

MAX_UNUSED_BYTES = 2_000_000_000

_KEEP_SECONDS = 14 * 24 * 3600
_RESERVE_BYTES = 1_000_000_000  # old files go if less would be left for the script and the machine's owner
_FULL_BYTES = 2**20
_BLOCK_BYTES = 2**12


class MachineFolder:
    """One machine's part of the pool's folder."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.cache = path / "files"
        self.kept_cache = path / "cache"
        self.log = path / "node.log"
        self._jobs = path / "jobs"
        self._lock = FileLock(path / "job.lock", blocking=False)

    @contextmanager
    def open_job(self) -> Iterator[Path]:
        """Yield an empty folder, and delete it afterwards. Each of the machine's nodes may have one."""
        with self._lock:
            if self._lock.lock_counter == 1:
                _remove(self._jobs)  # left by a `join` that was killed
            for parent in (self.cache, self._jobs):
                if parent.is_symlink():
                    parent.unlink()
                parent.mkdir(exist_ok=True)
            folder = self._jobs / random_id()
            folder.mkdir()
            try:
                yield folder
            finally:
                _remove(self._jobs if self._lock.lock_counter == 1 else folder)

    def log_of(self, card: str) -> Path:
        """Return the file for the output of a node that is not the machine's first."""
        return self.path / f"node-gpu{card.replace('/', '-')}.log"

    def make_room(self, manifest: Manifest) -> None:
        """Delete the contents that a job does not use, oldest first, until the limits hold and the job fits.

        Raises:
            RunError: If it does not fit even without them.
        """
        wanted = {content.sha256: _on_disk(content.size) for content in manifest.files.values()}
        needed = sum(wanted.values()) + sum(_on_disk(content.size) for content in manifest.files.values())
        unused = []
        for path in self.cache.iterdir():
            status = path.lstat()
            if path.stem in wanted:
                needed -= _on_disk(status.st_size)
            else:
                unused.append((status.st_mtime, _on_disk(status.st_size), path))
        unused_bytes = sum(size for _, size, _ in unused)
        free = self._free_bytes()
        for last_used, size, path in sorted(unused):
            is_recent = last_used > time.time() - _KEEP_SECONDS
            if is_recent and unused_bytes <= MAX_UNUSED_BYTES and free >= needed + _RESERVE_BYTES:
                break
            _remove(path)
            unused_bytes -= size
            free += size
        if free < needed:
            raise RunError("{}", self._describe_full_disk(f"the job needs {format_size(needed)}, and "))

    def describe_error(self, error: Exception) -> str:
        """Return the message of an error, or say that the disk is full, when even the script's log may be cut off."""
        is_refused = isinstance(error, OSError) and error.errno in (errno.ENOSPC, errno.EDQUOT)
        with suppress(OSError):
            if is_refused or self._free_bytes() < _FULL_BYTES:
                return self._describe_full_disk()
        return str(error)

    def delete_received(self) -> bool:
        """Delete all that jobs have sent or written here, and return whether that has succeeded.

        Raises:
            ConfigurationError: If a job is running.
        """
        paths = [self.cache, self.kept_cache, self._jobs, self.log, self.path / LAST_OUTPUT_FILE]
        paths += self.path.glob("node-gpu*.log")
        try:
            with self._lock:
                for path in paths:
                    _remove(path)
        except Timeout:
            raise ConfigurationError("this machine is helping with a job; wait, or stop `geartrain join`") from None
        return not any(os.path.lexists(path) for path in paths)

    def _free_bytes(self) -> int:
        return shutil.disk_usage(self.path).free

    def _describe_full_disk(self, need: str = "") -> str:
        return f"its disk is full: {need}{format_size(self._free_bytes())} are free in {self.path}"


def machine_folders(pool: Path) -> list[MachineFolder]:
    """Return the folder of each name under which this machine has joined."""
    paths = sorted(pool.glob("machines/*"))
    return [MachineFolder(path) for path in paths if path.is_dir() and not path.is_symlink()]


def _on_disk(size: int) -> int:
    return max(size, _BLOCK_BYTES)


def _remove(path: Path) -> None:
    """Delete as much of a tree as possible. Unlike `shutil.rmtree`, spare what a script has mounted in it."""
    with suppress(OSError, RecursionError):
        status = path.lstat()
        if not stat.S_ISDIR(status.st_mode):
            path.unlink()  # a link, and not its target
        elif not os.path.ismount(path):
            path.chmod(0o700)  # some tools make their folders read-only
            for child in list(path.iterdir()):
                _remove(child)
            path.rmdir()
