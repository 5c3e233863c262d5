"""Atomic file writes, and output folders that are locked and never overwritten by accident.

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
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

from geartrain.common.errors import OutputError, TaskError
from geartrain.common.units import format_size

LOCK_FILE = ".in-use"
"""Name of an output folder's lock file. The OS lock on it excludes other runs; its mere existence does not."""

_LOCK_HOLDER_FILE = ".in-use-by"
_DISK_FULL_ERRNOS = {errno.ENOSPC, errno.EDQUOT}
_LOCK_UNSUPPORTED_ERRNOS = {errno.ENOLCK, errno.ENOTSUP, errno.EOPNOTSUPP, errno.EINVAL, errno.ENOSYS}


def write_files_atomically(contents: Mapping[Path, bytes]) -> None:
    """Write all files under temporary names, then rename them in order. No temporary file is left on error.

    Files are synced before renaming, so a power failure leaves either the old or the new version.
    """
    temporary: dict[Path, Path] = {}
    try:
        for target, content in contents.items():
            with wrap_write_errors(target):
                handle, name = tempfile.mkstemp(dir=target.parent, prefix=f".{target.name[:200]}.")
                temporary[target] = Path(name)
                with os.fdopen(handle, "wb") as file:
                    file.write(content)
                    file.flush()
                    os.fsync(file.fileno())
                set_default_permissions(Path(name))
        for target, temp_path in temporary.items():
            with wrap_write_errors(target):
                temp_path.replace(target)
    finally:
        for leftover in temporary.values():
            with contextlib.suppress(OSError):
                leftover.unlink(missing_ok=True)


def write_files_into_folder(folder: Path, contents: Mapping[str, bytes]) -> Path:
    """Atomically write files, given by name, into `folder` and return it."""
    write_files_atomically({folder / name: content for name, content in contents.items()})
    return folder


@contextmanager
def wrap_write_errors(path: Path) -> Iterator[None]:
    """Convert an `OSError` raised inside this block into an `OutputError` that names `path`."""
    try:
        yield
    except OSError as error:
        raise OutputError(
            f"cannot write {str(path)!r}: {_os_error_message(error)}\n  {_suggest_write_fix(error, path)}"
        ) from error


def _os_error_message(error: OSError) -> str:
    return error.strerror or str(error)


def _suggest_write_fix(error: OSError, path: Path) -> str:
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


def reserve_file_space(descriptor: int, nbytes: int) -> None:
    """Allocate a file that will be memory-mapped, so that a full disk raises `OSError` now instead of SIGBUS later."""
    os.ftruncate(descriptor, nbytes)
    if hasattr(os, "posix_fallocate"):
        os.posix_fallocate(descriptor, 0, nbytes)


def make_folder(path: Path) -> None:
    """Create a folder if needed. Raises `TaskError` if files cannot be written to it."""
    try:
        path.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryFile(dir=path) as file:
            file.write(b"\0" * 4096)  # an empty file fits on a full disk
    except (OSError, ValueError) as error:  # ValueError: a zero byte in the path
        reason = _os_error_message(error) if isinstance(error, OSError) else str(error)
        raise TaskError(
            f"cannot write to the output folder {str(path)!r}: {reason}\n"
            "  set --out to a writable folder, or to one that can be created"
        ) from error


def check_writable(path: str | Path) -> None:
    """Raise `TaskError` if a file cannot be written at `path`. Creates the parent folder."""
    if Path(path).is_dir():
        raise TaskError(f"cannot write to {str(path)!r}: it is a folder; give the name of a file")
    make_folder(Path(path).absolute().parent)


def check_output_files(paths: Iterable[Path], overwrite: bool) -> None:
    """Raise `TaskError` if a file cannot be written, or if it exists and `overwrite` is not set."""
    for path in paths:
        check_writable(path)
        if os.path.lexists(path) and not overwrite:
            raise TaskError(f"{str(path)!r} already exists; pass --overwrite to replace it, or choose another name")


@contextmanager
def output_folder(
    folder: Path | None, names: Iterable[str], *, overwrite: bool, resume: bool | None = None
) -> Iterator[None]:
    """Create and lock an output folder, and check that no earlier results would be overwritten by accident.

    This function itself deletes nothing.

    Args:
        folder: The folder that the user gave, which may itself be a symbolic link. None if nothing is saved.
        names: The files and subfolders of `folder` that the caller writes. Other entries are ignored.
        overwrite: Whether the user allows replacing them.
        resume: Whether the user continues from them. None if the caller cannot resume.

    Raises:
        TaskError: If the folder is not writable or is in use, if one of `names` exists without `overwrite` or
            `resume`, or if one of them is or contains a symbolic link.
    """
    if resume and overwrite:
        raise TaskError("--resume keeps the earlier results and --overwrite replaces them: give only one")
    if folder is None:
        if overwrite:
            raise TaskError("--overwrite has no effect without --out")
        yield
        return
    make_folder(folder)
    with lock_folder(folder):
        existing = [name for name in dict.fromkeys(names) if os.path.lexists(folder / name)]
        if existing and not (resume or overwrite):
            listed = ", ".join(existing[:3]) + (", ..." if existing[3:] else "")
            resume_hint = "" if resume is None else "--resume to continue, "
            raise TaskError(
                f"{str(folder)!r} already contains results ({listed})\n"
                f"  give {resume_hint}--overwrite to replace them, or another folder"
            )
        for name in existing:
            check_no_symlinks(folder / name)
        yield


def check_no_symlinks(path: Path) -> None:
    """Raise `TaskError` if `path` is or contains a symbolic link, through which a run could reach other folders."""
    if path.is_symlink():
        raise TaskError(
            f"{str(path)!r} is a symbolic link, and a run never writes or deletes outside its folder\n"
            "  remove the link, or replace it with a copy of its target"
        )
    if path.is_dir():
        for child in path.iterdir():
            check_no_symlinks(child)


def remove_outputs(folder: Path, names: Iterable[str]) -> None:
    """Delete the entries of `folder` that are among `names`, without following symbolic links."""
    selected = set(names)
    for path in [path for path in folder.iterdir() if path.name in selected]:
        with wrap_write_errors(path):
            if path.is_dir() and not path.is_symlink():
                shutil.rmtree(path)
            else:
                path.unlink()


@contextmanager
def lock_folder(folder: Path) -> Iterator[None]:
    """Hold an exclusive lock on `folder`. Raises `TaskError` if another run holds it.

    The OS releases the lock however the process ends. Has no effect on file systems without locks.
    """
    from filelock import FileLock, Timeout  # slow to import

    lock_file = folder / LOCK_FILE
    holder_file = folder / _LOCK_HOLDER_FILE
    check_no_symlinks(lock_file)
    check_no_symlinks(holder_file)
    lock = FileLock(lock_file, thread_local=False)
    with wrap_write_errors(lock_file):
        try:
            lock.acquire(blocking=False)
        except Timeout:
            raise TaskError(
                f"another run is writing to {str(folder)!r} ({_read_lock_owner(holder_file)})\n"
                "  wait until it ends, or give another folder"
            ) from None
        except OSError as error:
            if error.errno not in _LOCK_UNSUPPORTED_ERRNOS:
                raise
    try:
        with contextlib.suppress(OutputError):  # the holder's name is only used in error messages
            write_files_atomically({holder_file: f"process {os.getpid()} on {platform.node()}".encode()})
        yield
    finally:
        # Deleting a held lock file is safe: filelock rejects a lock that it obtained on an unlinked file.
        with contextlib.suppress(OSError):
            holder_file.unlink(missing_ok=True)
            lock_file.unlink()
        lock.release()


def _read_lock_owner(holder_file: Path) -> str:
    try:
        return holder_file.read_text(encoding="utf-8", errors="replace")[:100]
    except OSError:
        return "unknown process"


def set_default_permissions(path: Path) -> None:
    """Give a file that was created as a private temporary file the permissions of an ordinary new file."""
    path.chmod(0o666 & ~_umask())


def _umask() -> int:
    """Return the process umask, needed to give temporary files normal permissions."""
    mask = os.umask(0)
    os.umask(mask)
    return mask
