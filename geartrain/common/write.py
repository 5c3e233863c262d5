"""Atomic file writes and exclusive locks on output folders.

Problems found before a run raise `TaskError`. Failures during a run (a full disk, a deleted or read-only folder) raise
`OutputError`.
"""

from __future__ import annotations

import contextlib
import errno
import os
import platform
import shutil
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import IO

from geartrain.common.errors import OutputError, TaskError
from geartrain.common.units import format_size

LOCK_FILE = ".in-use"
"""Name of an output folder's lock file. The OS lock on it excludes other runs; its mere existence does not."""

_DISK_FULL_ERRNOS = {errno.ENOSPC, errno.EDQUOT}
_LOCK_UNSUPPORTED_ERRNOS = {errno.ENOLCK, errno.ENOTSUP, errno.EOPNOTSUPP, errno.EINVAL, errno.ENOSYS}


def write_files_atomically(contents: Mapping[Path, bytes]) -> None:
    """Write all files under temporary names, then rename them in order. No temporary file is left on error.

    Files are synced before renaming, so a power failure leaves either the old or the new version.
    """
    temporary: dict[Path, Path] = {}
    try:
        for target, content in contents.items():
            with report_write_errors(target):
                handle, name = tempfile.mkstemp(dir=target.parent, prefix=f".{target.name[:200]}.")
                temporary[target] = Path(name)
                with os.fdopen(handle, "wb") as file:
                    file.write(content)
                    file.flush()
                    os.fsync(file.fileno())
                Path(name).chmod(0o666 & ~_umask())
        for target, temp_path in temporary.items():
            with report_write_errors(target):
                temp_path.replace(target)
    finally:
        for leftover in temporary.values():
            with contextlib.suppress(OSError):
                leftover.unlink(missing_ok=True)


@contextmanager
def report_write_errors(path: Path) -> Iterator[None]:
    """Convert an `OSError` raised inside this block into an `OutputError` that names `path`."""
    try:
        yield
    except OSError as error:
        raise OutputError(f"cannot write {str(path)!r}: {_reason(error)}\n  {_advice(error, path)}") from error


def _reason(error: OSError) -> str:
    return error.strerror or str(error)


def _advice(error: OSError, path: Path) -> str:
    if error.errno in _DISK_FULL_ERRNOS:
        return f"free some disk space ({_format_free_space(path)} free), or use a folder on another disk"
    if error.errno == errno.ENOENT:
        return "the folder existed before: do not move or delete it during a run"
    return "make it writable, or use another folder"


def _format_free_space(path: Path) -> str:
    try:
        return format_size(shutil.disk_usage(path.parent).free)
    except OSError:
        return "0 B"


def make_folder(path: Path) -> None:
    """Create a folder if needed. Raises `TaskError` if files cannot be written to it."""
    try:
        path.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryFile(dir=path) as file:
            file.write(b"\0" * 4096)  # an empty file fits on a full disk
    except (OSError, ValueError) as error:  # ValueError: a zero byte in the path
        reason = _reason(error) if isinstance(error, OSError) else str(error)
        raise TaskError(
            f"cannot write to the output folder {str(path)!r}: {reason}\n"
            "  give --out a folder that exists, or can be made, and that you may write to"
        ) from error


def check_writable(path: str | Path) -> None:
    """Raise `TaskError` if a file cannot be written at `path`. Creates the parent folder."""
    if Path(path).is_dir():
        raise TaskError(f"cannot write to {str(path)!r}: it is a folder; give the name of a file")
    make_folder(Path(path).absolute().parent)


@contextmanager
def lock_folder(folder: Path) -> Iterator[None]:
    """Hold an exclusive lock on `folder`. Raises `TaskError` if another run holds it.

    The OS releases the lock however the process ends. Has no effect on file systems without locks.
    """
    file = _acquire_lock(folder)
    try:
        yield
    finally:
        if file is not None:
            with contextlib.suppress(OSError):
                (folder / LOCK_FILE).unlink()
            file.close()


def _acquire_lock(folder: Path) -> IO[str] | None:
    """Lock the folder and return the open lock file, or None if locking is not supported."""
    try:
        import fcntl
    except ImportError:  # Windows
        return None
    path = folder / LOCK_FILE
    while True:
        with report_write_errors(path):
            file = open(path, "a+", encoding="utf-8")  # noqa: SIM115 - it is open as long as the lock is held
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            file.seek(0)
            holder = file.read(100).strip()
            file.close()
            raise TaskError(
                f"another run is writing to {str(folder)!r}{f' ({holder})' if holder else ''}\n"
                "  wait until it ends, or give another folder"
            ) from None
        except OSError as error:
            file.close()
            if error.errno in _LOCK_UNSUPPORTED_ERRNOS:
                return None
            raise
        if _is_same_file(file, path):
            with contextlib.suppress(OSError):  # the holder's name is only used in error messages
                file.truncate(0)
                file.write(f"process {os.getpid()} on {platform.node()}")
                file.flush()
            return file
        file.close()  # the previous holder just deleted the file, so retry


def _is_same_file(file: IO[str], path: Path) -> bool:
    try:
        return os.path.samestat(os.fstat(file.fileno()), path.stat())
    except FileNotFoundError:
        return False


def _umask() -> int:
    """Return the process umask, needed to give temporary files normal permissions."""
    mask = os.umask(0)
    os.umask(mask)
    return mask
