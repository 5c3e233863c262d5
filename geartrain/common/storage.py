"""Paths on a local disk or, given as a URL, on any fsspec file system.

A URL becomes a `upath.UPath`. It has the methods of `Path`, and is annotated as one. It is no `os.PathLike`, though:
code that can only write local files raises `TypeError` instead of creating a folder named "s3:". The functions here
cover what differs on an object store, which has no folders, locks, appends or atomic renames.
"""

from __future__ import annotations

import os
import re
import shutil
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, cast

from geartrain.common.errors import GeartrainError, OutputError, TaskError

_SCHEME = re.compile(r"[A-Za-z][A-Za-z0-9+.:-]+:")  # two letters or more, unlike a drive on Windows
_DRIVERS = {"s3": "s3fs", "s3a": "s3fs", "gs": "gcsfs", "gcs": "gcsfs", "az": "adlfs"}


def parse_location(location: str | Path) -> Path:
    """Return the path for a local name or a URL, without accessing it.

    Raises:
        TaskError: If the scheme is unknown, or its driver is not installed.
    """
    text = str(location)
    scheme, separator, rest = text.partition(":/")
    if not (separator and _SCHEME.fullmatch(f"{scheme}:")):
        return Path(os.path.expanduser(text))  # no shell has done so for a config file
    if scheme == "file":
        # As in fsspec, "file://runs/a" is relative. `Path` turns "file:///runs/a" into "file:/runs/a".
        path = rest[1:] if rest.startswith("/") else f"/{rest}"
        return Path(os.path.expanduser(path))
    import fsspec
    from upath import UPath

    try:
        fsspec.get_filesystem_class(scheme)
    except ValueError:
        raise TaskError(f"{text!r} has the unknown scheme {scheme!r}; give a folder, or a URL like s3://...") from None
    except ImportError as error:
        fix = f"pip install {_DRIVERS[scheme]}" if scheme in _DRIVERS else str(error)
        raise TaskError(f"the driver for {text!r} is not installed: {fix}") from None
    rest = rest.lstrip("/")  # `Path` has turned the two slashes into one
    if not rest:
        raise TaskError(f"{text!r} names no bucket; give a URL like {scheme}://BUCKET/FOLDER")
    # Other processes write there too, so a cached listing would be out of date.
    return cast(Path, UPath(f"{scheme}://{rest}", use_listings_cache=False))


def is_remote(path: object) -> bool:
    """Return whether `path` is on an fsspec file system."""
    return not isinstance(path, os.PathLike) and type(path).__module__.startswith("upath.")


def is_in_memory(path: Path) -> bool:
    """Return whether `path` is on fsspec's memory file system, which no other process sees."""
    return is_remote(path) and cast(Any, path).protocol == "memory"


def reject_url(location: str | Path) -> None:
    """Raise `TaskError` if `location` is a URL, or what remains of one after `Path` and `absolute`."""
    if not is_remote(location):
        path = Path(location)
        schemes = [folder for folder in (path, *path.parents) if _SCHEME.fullmatch(folder.name)]
        if all(os.path.isdir(folder) for folder in schemes):
            return
    raise TaskError(
        f"cannot write to {str(location)!r}: only the training of one task can write to a URL; give a local path"
    )


@contextmanager
def wrap_read_errors(path: Path) -> Iterator[None]:
    """Raise `OutputError` if a remote `path` is out of reach. An outage must not pass for a missing or damaged file."""
    try:
        yield
    except (GeartrainError, FileNotFoundError):
        raise
    except Exception as error:  # each driver has its own types
        if not is_remote(path):
            raise
        raise OutputError(f"cannot read {str(path)!r}: {error}\n  check the credentials and the network") from error


def exists(path: Path) -> bool:
    """Return whether there is a file, a folder or a symbolic link at `path`."""
    if not is_remote(path):
        return os.path.lexists(path)
    with wrap_read_errors(path):
        return path.exists()


def list_files(path: Path) -> list[Path]:
    """Return `path` if it is a file, or else the files under it, sorted. Symbolic links count as files."""
    if is_remote(path):
        remote = cast(Any, path)
        with wrap_read_errors(path):
            names = remote.fs.find(remote.path)  # one listing instead of one per folder
        # Some tools create empty objects that stand for folders.
        names = [name.removeprefix(remote.path).lstrip("/") for name in names if not name.endswith("/")]
        return [path / name if name else path for name in sorted(names)]
    if path.is_dir() and not path.is_symlink():
        files = []
        for child in sorted(path.iterdir()):
            files += list_files(child)
        return files
    return [path] if os.path.lexists(path) else []


def make_directories(path: Path) -> None:
    """Create a folder and its parents, where the file system has folders."""
    if is_remote(path):
        from upath.implementations.cloud import CloudPath

        if isinstance(path, CloudPath):  # `mkdir` would create the bucket if its name is misspelled
            return
    path.mkdir(parents=True, exist_ok=True)


def write_file(path: Path, content: bytes | Iterable[bytes | memoryview]) -> None:
    """Write a file in place, creating its folder, and return once it would survive a power failure."""
    make_directories(path.parent)
    with path.open("wb") as file:
        for chunk in [content] if isinstance(content, bytes) else content:
            file.write(chunk)
        if not is_remote(path):
            file.flush()
            os.fsync(file.fileno())


def move_file(source: Path, target: Path) -> None:
    """Move a file within one file system, or upload a local one."""
    make_directories(target.parent)
    if is_remote(target) and not is_remote(source):
        remote = cast(Any, target)
        remote.fs.put_file(str(source), remote.path)
        source.unlink()
    else:
        source.rename(target)


def remove_tree(folder: Path) -> None:
    """Delete a folder with everything in it, if it exists."""
    if not is_remote(folder):
        with suppress(FileNotFoundError):
            shutil.rmtree(folder)
        return
    # Not by a recursive `rm`, which takes brackets in the name for a pattern.
    for path in list_files(folder):
        path.unlink(missing_ok=True)


def remove_empty_folders(folder: Path) -> None:
    """Delete `folder` and the folders under it, as far as they hold no files."""
    if is_remote(folder):
        return
    for subfolder, _, _ in os.walk(folder, topdown=False):
        with suppress(OSError):  # it holds files
            os.rmdir(subfolder)
