"""Observes a rank's file accesses through Python's audit events and the native checkpoint writers."""

from __future__ import annotations

import os
import sys
import threading
import zlib
from contextlib import suppress
from pathlib import Path
from types import FrameType
from typing import Any, Literal

import torch.distributed as dist

from geartrain.common.usercode.stack_frames import is_user_file
from geartrain.user_scripts.check.recording.checkpoint_observer import CheckpointObserver
from geartrain.user_scripts.check.recording.records import (
    FileAccess,
    FileContent,
    RecordWriter,
    current_script_location,
)
from geartrain.user_scripts.check.recording.tensor_dependencies import TensorDependencyTracker
from geartrain.user_scripts.check.recording.tensor_summary import hash_bytes
from geartrain.user_scripts.ranks.futures import real_sleep
from geartrain.user_scripts.sandbox.outputs import cache_folders
from geartrain.user_scripts.sandbox.rank_hooks import real_path
from geartrain.user_scripts.sandbox.view import is_inside, is_kernel_path
from geartrain.user_scripts.saves import Save, observe_saves

_AUDIT_EVENTS = frozenset(("open", "os.rename", "os.remove", "fcntl.flock"))
_HASHED_BYTES = 2**20
_SERIALIZERS = ("torch.serialization", "torch.jit", "safetensors", "numpy", "pandas", "PIL")
_LOCK_POLL_SECONDS = 0.01
_MAX_LOCK_WAIT_SECONDS = 2.0


class _PathLocks:
    """Keeps a rank from overwriting a file before the last writer has recorded it. Ranks run in parallel.

    All waits of a rank share one time limit, because the holder may itself be waiting for this rank.
    """

    def __init__(self, lock_file: Path) -> None:
        self._descriptor = os.open(lock_file, os.O_WRONLY | os.O_CREAT, 0o600)
        self._seconds_left = _MAX_LOCK_WAIT_SECONDS

    def acquire(self, path: str) -> None:
        os.lseek(self._descriptor, zlib.crc32(os.fsencode(path)), os.SEEK_SET)  # one byte stands for each path
        while self._seconds_left > 0:
            with suppress(BlockingIOError, PermissionError):
                os.lockf(self._descriptor, os.F_TLOCK, 1)
                return
            real_sleep(_LOCK_POLL_SECONDS)
            self._seconds_left -= _LOCK_POLL_SECONDS

    def release_all(self) -> None:
        os.lseek(self._descriptor, 0, os.SEEK_SET)
        os.lockf(self._descriptor, os.F_ULOCK, 0)


class FileObserver:
    """Records the accesses to checkpoints, and those that could race between ranks."""

    def __init__(
        self,
        tracker: TensorDependencyTracker,
        writer: RecordWriter,
        checkpoints: CheckpointObserver,
    ) -> None:
        self._checkpoints = checkpoints
        self._tracker = tracker
        self._writer = writer
        self._caches = [real_path(folder) for folder in cache_folders(os.getcwd())]
        self._busy_threads: set[int] = set()
        self._truncated: dict[str, FileAccess] = {}
        self._path_locks = _PathLocks(writer.folder / "paths.lock")
        self._lock_count = 0
        self._joined_group = False

    def install(self) -> None:
        """Observe this process and its forks for the rest of their lives."""
        sys.addaudithook(self._handle_audit_event)
        observe_saves(self._on_save)

    def record_contents(self) -> None:
        """Record what the rank has written since the last call, before another rank can overwrite it."""
        import psutil

        self._busy_threads.add(threading.get_ident())  # these reads are not the script's
        self._checkpoints.record_written_files()
        while self._truncated:
            path, write = self._truncated.popitem()
            if not os.path.isfile(path):
                continue
            with suppress(OSError), open(path, "rb") as file:
                content = file.read(_HASHED_BYTES)
                handles = [] if content else psutil.Process().open_files()
                is_open = any(handle.path == path and handle.fd != file.fileno() for handle in handles)
                self._writer.write(FileContent(write, hash_bytes(content) if content or is_open else None))
        self._path_locks.release_all()
        self._busy_threads.discard(threading.get_ident())

    def _on_save(self, save: Save) -> None:
        """Record a write in native code, which raises no audit event."""
        if save.kind in ("tensors", "program") and (path := _resolve_path(save.target)):
            self._record_access(path, "write")

    def _handle_audit_event(self, event: str, args: tuple[Any, ...]) -> None:
        if event not in _AUDIT_EVENTS or threading.get_ident() in self._busy_threads:
            return
        self._busy_threads.add(threading.get_ident())
        try:
            if event == "open":
                self._observe_open(args[0], args[2])
            elif event == "fcntl.flock":
                self._lock_count += 1
            else:
                self._checkpoints.record_written_files()  # while they are still there
                if event == "os.rename" and _is_user_code_access():
                    self._record_access(_resolve_path(args[1], follow_symlink=False), "rename")
        finally:
            self._busy_threads.discard(threading.get_ident())

    def _observe_open(self, file: Any, flags: int) -> None:
        writes = flags & (os.O_WRONLY | os.O_RDWR | os.O_CREAT)
        by_script = _is_user_code_access()
        if isinstance(file, str | os.PathLike) and not is_kernel_path(os.fsdecode(file)):
            self._checkpoints.record_file(os.fsdecode(file), bool(writes))
        if not by_script or not (path := _resolve_path(file)) or os.path.isdir(path):
            return
        if not writes:
            self._record_access(path, "read")
        elif flags & os.O_TRUNC and (write := self._record_access(path, "write")):
            if write.step:  # the contents of files from the setup are not compared
                self._path_locks.acquire(write.path)
            self._truncated[path] = write

    def _record_access(self, path: str, kind: Literal["read", "write", "rename"]) -> FileAccess | None:
        path = real_path(path)
        if is_kernel_path(path) or is_inside(path, self._caches) or path.endswith(".lock"):
            return None
        self._joined_group |= dist.is_initialized() or self._tracker.comm_count > 0
        sync_count = self._tracker.comm_count + self._lock_count + self._joined_group
        access = FileAccess(path, kind, sync_count, self._tracker.step.index, current_script_location())
        self._writer.write(access)
        return access


def _resolve_path(file: Any, follow_symlink: bool = True) -> str:
    """Return the absolute path of `file`, or "" if it is a descriptor or a file object."""
    if not isinstance(file, str | bytes | os.PathLike) or not (path := os.fsdecode(file)):
        return ""
    if path.startswith(("/dev/std", "/dev/fd/", "/proc/")):  # these may be links to the user's log file
        return ""
    folder, name = os.path.split(path)
    if follow_symlink or name in ("", ".", ".."):
        return os.path.realpath(path)
    return os.path.join(os.path.realpath(folder), name)


def _is_user_code_access() -> bool:
    """Return whether user code or a serializer accesses the file. Other libraries manage their own logs and locks."""
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        module = frame.f_globals.get("__name__") or ""
        if "importlib" in module or module == "linecache":
            return False
        if module != __name__ and module.partition(".")[0] not in sys.stdlib_module_names:
            return module.startswith(_SERIALIZERS) or is_user_file(frame.f_code.co_filename)
        frame = frame.f_back
    return False
