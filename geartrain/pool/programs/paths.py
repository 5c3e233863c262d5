"""Which paths of a project's folder may be mirrored, and the list of those that programs have written."""

from __future__ import annotations

import hashlib
import os
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from pathlib import Path

from pydantic import TypeAdapter

from geartrain.common.errors import OutputError
from geartrain.common.output_files import write_private_file
from geartrain.common.user_folders import cache_folder
from geartrain.pool.messages import check_relative_path
from geartrain.pool.selection import is_environment, is_excluded

PARTIAL_PREFIX = ".geartrain-partial-"
"""Begins the name of a file that is still arriving."""

_LOCAL_FOLDERS = {"__pycache__", "node_modules", "wandb"}
_HIDDEN_CHECKPOINT_FILE = ".metadata"  # of `torch.distributed.checkpoint`
_LISTING = TypeAdapter(dict[str, tuple[int, int]])


class MirroredPaths:
    """The rules for the folder `root`. Names are relative to it. Secrets are the caller's business."""

    def __init__(self, root: Path, exclude: Sequence[str]) -> None:
        self.root = root
        self._exclude = [os.path.normpath(pattern) for pattern in exclude]

    def walk(self, prefix: str = "") -> Iterator[tuple[str, os.stat_result]]:
        """Yield each folder and regular file, with its status. A folder precedes its content."""
        try:
            entries = sorted(os.scandir(self.root / prefix), key=lambda entry: entry.name)
        except OSError:  # it was deleted meanwhile, or is unreadable
            return
        for entry in entries:
            name = prefix + entry.name
            try:
                status = entry.stat(follow_symlinks=False)
            except OSError:
                continue
            if entry.is_dir(follow_symlinks=False) and self._allows_folder(name):
                yield name, status
                yield from self.walk(f"{name}/")
            elif entry.is_file(follow_symlinks=False) and self._allows_file(name, status.st_size):
                yield name, status

    def allows(self, name: str, size: int | None) -> bool:
        """Return whether another machine may write a file of `size` bytes, or with None a folder, at this place."""
        if not _is_plain(name):
            return False
        parents = [parent.as_posix() for parent in Path(name).parents[:-1]]
        if any(os.path.islink(self.root / path) for path in (*parents, name)):
            return False
        if size is not None and os.path.isfile(self.root / name):
            size = max(size, os.path.getsize(self.root / name))
        is_allowed = self._allows_folder(name) if size is None else self._allows_file(name, size)
        return is_allowed and all(map(self._allows_folder, parents))

    def _allows_folder(self, name: str) -> bool:
        last = name.rpartition("/")[2]
        if last.startswith(".") or last in _LOCAL_FOLDERS or not _is_plain(name):
            return False
        return not is_excluded(name, self._exclude) and not is_environment(self.root / name)

    def _allows_file(self, name: str, size: int) -> bool:
        last = name.rpartition("/")[2]
        is_marker = size == 0 and not last.lower().startswith((PARTIAL_PREFIX, ".git"))  # such as .done
        if last.startswith(".") and last != _HIDDEN_CHECKPOINT_FILE and not is_marker:
            return False
        return _is_plain(name) and not is_excluded(name, self._exclude)


def _is_plain(name: str) -> bool:
    try:
        check_relative_path(name)
    except ValueError:
        return False
    return True


def read_written_files(root: Path) -> set[str]:
    """Return the files in `root` that are still as the ranks of earlier jobs have left them."""
    try:
        listing = _LISTING.validate_json(_listing_path(root).read_bytes())
    except (OSError, ValueError):  # without the list, they count as the user's own
        return set()
    return {name for name, version in listing.items() if _version(root / name) == version}


def save_written_files(root: Path, names: Collection[str]) -> None:
    """Replace the list of `read_written_files`."""
    listing = {name: version for name in names if (version := _version(root / name)) is not None}
    with suppress(OSError, OutputError):
        _listing_path(root).parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_private_file(_listing_path(root), _LISTING.dump_json(listing).decode())


def _listing_path(root: Path) -> Path:
    return cache_folder() / "written-files" / f"{hashlib.sha256(os.fsencode(root)).hexdigest()[:32]}.json"


def _version(path: Path) -> tuple[int, int] | None:
    try:
        status = path.lstat()
    except OSError:
        return None
    return status.st_size, status.st_mtime_ns
