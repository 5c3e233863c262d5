"""Files that geartrain writes: whole or not at all, and by one run at a time.

    write_together({path: content, ...})     under other names first, then renamed in this order
    make_folder(path), check_file(path)      before anything runs: TaskError where nothing can be written
    with used_alone(folder): ...             TaskError while another process is in there

What fails while something runs (the disk is full, the folder is gone or has become read-only) is an OutputError.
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

LOCK = ".in-use"
"""Stands in a folder while a run writes there; what keeps others out is the system's lock on it, not the file."""

_FULL = {errno.ENOSPC, errno.EDQUOT}
_NO_LOCKS = {errno.ENOLCK, errno.ENOTSUP, errno.EOPNOTSUPP, errno.EINVAL, errno.ENOSYS}


def write_together(contents: Mapping[Path, bytes]) -> None:
    """Write all files under temporary names, then rename them in the order given; on an error none is left behind.

    They are on the disk before they are renamed, so that a machine that loses power has the old file or the new one.
    """
    temporary: dict[Path, Path] = {}
    try:
        for target, content in contents.items():
            with writing(target):
                handle, name = tempfile.mkstemp(dir=target.parent, prefix=f".{target.name[:200]}.")
                temporary[target] = Path(name)
                with os.fdopen(handle, "wb") as file:
                    file.write(content)
                    file.flush()
                    os.fsync(file.fileno())
                Path(name).chmod(0o666 & ~_umask())
        for target, name_now in temporary.items():
            with writing(target):
                name_now.replace(target)
    finally:
        for leftover in temporary.values():
            with contextlib.suppress(OSError):
                leftover.unlink(missing_ok=True)


@contextmanager
def writing(path: Path) -> Iterator[None]:
    """Around what writes a file or folder: the system's errors become an OutputError that names it."""
    try:
        yield
    except OSError as error:
        raise OutputError(f"cannot write {str(path)!r}: {_reason(error)}\n  {_advice(error, path)}") from error


def _reason(error: OSError) -> str:
    return error.strerror or str(error)


def _advice(error: OSError, path: Path) -> str:
    if error.errno in _FULL:
        return f"free some disk space ({_room(path)} free), or use a folder on another disk"
    if error.errno == errno.ENOENT:
        return "the folder existed before: do not move or delete it during a run"
    return "make it writable, or use another folder"


def _room(path: Path) -> str:
    try:
        return format_size(shutil.disk_usage(path.parent).free)
    except OSError:
        return "0 B"


def make_folder(path: Path) -> None:
    """Make a folder, if there is none, and try whether files can be written there; TaskError if not."""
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


def check_file(path: str | Path) -> None:
    """TaskError when a file of that name could not be written."""
    if Path(path).is_dir():
        raise TaskError(f"cannot write to {str(path)!r}: it is a folder; give the name of a file")
    make_folder(Path(path).absolute().parent)


@contextmanager
def used_alone(folder: Path) -> Iterator[None]:
    """Keep other runs out of a folder; TaskError where one is there.

    The system gives the lock back when the process ends, however it ends. On file systems without locks nothing is
    kept out.
    """
    file = _locked(folder)
    try:
        yield
    finally:
        if file is not None:
            with contextlib.suppress(OSError):
                (folder / LOCK).unlink()
            file.close()


def _locked(folder: Path) -> IO[str] | None:
    """The open file whose lock this process holds; None where there are no locks."""
    try:
        import fcntl
    except ImportError:  # Windows
        return None
    path = folder / LOCK
    while True:
        with writing(path):
            file = open(path, "a+", encoding="utf-8")  # noqa: SIM115 - it is open as long as the lock is held
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            file.seek(0)
            who = file.read(100).strip()
            file.close()
            raise TaskError(
                f"another run is writing to {str(folder)!r}{f' ({who})' if who else ''}\n"
                "  wait until it ends, or give another folder"
            ) from None
        except OSError as error:
            file.close()
            if error.errno in _NO_LOCKS:
                return None
            raise
        if _is_at(file, path):
            with contextlib.suppress(OSError):  # who it is only helps whoever is kept out
                file.truncate(0)
                file.write(f"process {os.getpid()} on {platform.node()}")
                file.flush()
            return file
        file.close()  # whoever held it has just ended, and has taken the file away


def _is_at(file: IO[str], path: Path) -> bool:
    try:
        return os.path.samestat(os.fstat(file.fileno()), path.stat())
    except FileNotFoundError:
        return False


def _umask() -> int:
    """What the process takes away from a new file's rights; a temporary file would otherwise stay private."""
    mask = os.umask(0)
    os.umask(mask)
    return mask
