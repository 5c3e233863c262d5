"""One machine's copy of a mirrored folder: what has changed in it, and which changes of other machines it takes.

Each path has a vector clock. A change that builds on this machine's version replaces it. Of two changes that were made
without knowing each other, that of the first machine wins, so all machines end with the same files.
"""

from __future__ import annotations

import hashlib
import io
import logging
import os
import shlex
import shutil
import stat
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Literal

from pydantic import NonNegativeInt

from geartrain.common.errors import GeartrainError, RunError
from geartrain.common.input_files import hash_file
from geartrain.common.job_record import Message
from geartrain.common.secret_patterns import search_file
from geartrain.common.terminal_text import escape_control_characters
from geartrain.common.units import format_size
from geartrain.pool.programs.paths import PARTIAL_PREFIX, MirroredPaths, read_written_files, save_written_files
from geartrain.pool.secret_files import has_secret_name
from geartrain.pool.selection import MAX_FILES

logger = logging.getLogger(__name__)

MAX_FILE_BYTES = 50_000_000_000
RESERVE_BYTES = 200_000_000
"""What a mirrored file must leave free on a disk."""

_TICK_NS = 20_000_000  # within which a file system may give two writes the same time
_SHOWN_PATHS = 3
_INCLUDE = "`geartrain run --include {}`"
_REMEDY = "to leave files out, use `geartrain run --exclude PATH`"

_Signature = tuple[int, ...]
_FOLDER: _Signature = ()


class PathChange(Message):
    """The new state of a path.

    Attributes:
        kind: A "secret" is a file that stays on its machine.
        clock: For each machine, the number of its changes that this one includes.
    """

    name: str
    kind: Literal["file", "folder", "deleted", "secret"]
    clock: dict[int, int]
    size: NonNegativeInt = 0
    sha256: str = ""
    modified_ns: int = 0
    is_executable: bool = False


@dataclass
class _Version:
    """The state of a path that has changed during the job. Only its writer has a `change`, once it was needed."""

    clock: dict[int, int]
    writer: int
    change: PathChange | None = None


class MirroredFolder:
    """It is not safe for threads. Machines are numbered from the main node, which is 0.

    Args:
        start_ns: Files that have not changed since then were there before the job.
    """

    def __init__(self, paths: MirroredPaths, machine: int, machine_names: Sequence[str], start_ns: int) -> None:
        self.root = paths.root
        self._paths = paths
        self._machine = machine
        self._machine_names = machine_names
        self._versions: dict[str, _Version] = {}
        self._unsent: dict[int, set[str]] = {other: set() for other in range(len(machine_names)) if other != machine}
        self._warn: Callable[[str], None] = cache(lambda text: logger.warning("%s", escape_control_characters(text)))
        for partial in self.root.glob(f"{PARTIAL_PREFIX}*"):  # of a job that was killed
            partial.unlink()

        found = dict(paths.walk())
        parents = {name.rpartition("/")[0] for name in found}
        earlier = {name: status for name, status in found.items() if status.st_ctime_ns < start_ns}
        self._seen = {name: _signature(status) for name, status in earlier.items()}
        for name, signature in self._seen.items():
            if signature == _FOLDER and name not in parents and machine == 0:  # the job's files had no empty folders
                self._note_change(name)
        # What other machines may replace or delete on the main node: all that the user has not made or edited.
        self._written = read_written_files(self.root) if machine == 0 else set()
        self._users_files = earlier.keys() - self._written
        self._is_list_outdated = False

    # --- this machine's changes ---------------------------------------------------------------------------------------

    def scan(self) -> None:
        """Look for changes. Raises `RunError` if there are too many."""
        found = dict(self._paths.walk())
        for name in self._seen.keys() - found.keys():
            self._compare(name, None)
        changed = [status for name, status in found.items() if self._compare(name, status)]
        if sum(name in found for name in self._versions) > MAX_FILES:
            raise RunError(f"the program has written more than {MAX_FILES:,} files, too many to mirror\n  {_REMEDY}")
        if any(abs(time.time_ns() - status.st_mtime_ns) < _TICK_NS for status in changed if status.st_size):
            time.sleep(_TICK_NS / 1e9)  # or the next scan could miss the program's next write

    def take_changes(self, receiver: int, *, only_folders: bool = False) -> list[PathChange]:
        """Return the changes that a machine has not been offered yet. Deletions come first, from the inside out."""
        names = {name for name in self._unsent[receiver] if not only_folders or self._seen.get(name) == _FOLDER}
        self._unsent[receiver] -= names
        changes = []
        for name in sorted(names):
            version = self._versions[name]
            if version.writer == self._machine:
                with suppress(OSError):  # the next scan finds it deleted
                    version.change = version.change or self._describe(name)
                    changes.append(version.change.replace(clock=version.clock))
        deleted = [change for change in changes if change.kind == "deleted"]
        return deleted[::-1] + [change for change in changes if change.kind != "deleted"]

    def save_list(self) -> None:
        """Let the next job know which files are not the user's own."""
        if self._machine == 0 and self._is_list_outdated:
            self._is_list_outdated = False
            save_written_files(self.root, self._written)

    def _compare(self, name: str, status: os.stat_result | None) -> bool:
        """Return whether a path has changed, and note it. Without a status, it does not exist."""
        if self._seen.get(name) == (None if status is None else _signature(status)):
            return False
        self._remember(name, status)
        self._note_change(name)
        return True

    def _remember(self, name: str, status: os.stat_result | None) -> None:
        self._is_list_outdated = True
        if status is None:
            self._seen.pop(name, None)
            self._users_files.discard(name)
            self._written.discard(name)
            return
        self._seen[name] = _signature(status)
        if name not in self._users_files:
            self._written.add(name)

    def _note_change(self, name: str) -> None:
        clock = self._versions[name].clock if name in self._versions else {}
        self._versions[name] = _Version(clock | {self._machine: clock.get(self._machine, 0) + 1}, self._machine)
        for names in self._unsent.values():
            names.add(name)

    def _describe(self, name: str) -> PathChange:
        if name not in self._seen:
            return PathChange(name=name, kind="deleted", clock={})
        if self._seen[name] == _FOLDER:
            return PathChange(name=name, kind="folder", clock={})
        path = self.root / name
        with open_without_link(path) as file:
            status = os.fstat(file.fileno())
            if status.st_size > MAX_FILE_BYTES:
                raise RunError("{}", f"{name} has over {format_size(MAX_FILE_BYTES)}, too much to mirror\n  {_REMEDY}")
            if has_secret_name(name, status.st_size) or search_file(file) is not None:
                self._warn(f"{name} is not mirrored, because it looks like a secret")
                return PathChange(name=name, kind="secret", clock={})
            file.seek(0)
            sha256 = hashlib.file_digest(file, "sha256").hexdigest()
        return PathChange(
            name=name,
            kind="file",
            clock={},
            size=status.st_size,
            sha256=sha256,
            modified_ns=status.st_mtime_ns,
            is_executable=bool(status.st_mode & 0o100),
        )

    # --- other machines' changes --------------------------------------------------------------------------------------

    def consider(self, change: PathChange, writer: int) -> bool:
        """Apply a change that needs no content, or return True if `apply` needs that.

        Raises:
            RunError: If the file is too large.
        """
        name = change.name
        where = f"{name} on {self._machine_names[writer]}"
        if change.kind == "secret" or (change.kind == "file" and has_secret_name(name, change.size)):
            self._warn(f"{where} is not mirrored, because it looks like a secret")
        elif not self._paths.allows(name, None if change.kind == "folder" else change.size):
            self._warn(f"{where} is not mirrored, because here that path has a link, or is left out")
        elif change.kind == "file" and not self._has_content(change):
            if not self._is_newer(change, writer):
                return False
            free = shutil.disk_usage(self.root).free
            if change.size > min(MAX_FILE_BYTES, free - RESERVE_BYTES):
                here = self._machine_names[self._machine]
                problem = f"{where} has {format_size(change.size)}, and {here} has {format_size(free)} free"
                raise RunError("{}", f"{problem}\n  {_REMEDY}")
            return True
        else:
            self.apply(change, writer, None)
        return False

    def apply(self, change: PathChange, writer: int, content: Path | None) -> None:
        """Carry out a change, unless this machine's version wins. `content` is a file that may be moved."""
        if not self._is_newer(change, writer, is_quiet=content is None):
            return
        name = change.name
        path = self.root / name
        if change.kind == "folder":
            path.mkdir(parents=True, exist_ok=True)
        elif change.kind == "deleted":
            if self._is_users(name):
                return
            with suppress(OSError):  # a folder may hold other files here
                path.rmdir() if path.is_dir() else path.unlink()
        elif content is not None and self._is_users(name):
            while self._is_users(name):
                name += f".from-{self._machine_names[writer]}"
            self._warn(f"{change.name} was here before the job, so {self._machine_names[writer]}'s is saved as {name}")
            self._place(content, name, change)
            self._remember(name, _status(self.root / name))
            return
        elif content is not None:
            self._place(content, name, change)
        self._remember(name, _status(path))
        known = self._versions[name].clock if name in self._versions else {}
        self._versions[name] = _Version(_merge(known, change.clock), writer)

    def report_unsent(self, names: Sequence[str], machine: int) -> bool:
        """Return whether this machine has kept back any of the paths that another one has missed, and tell the user."""
        unsent = [name for name in names if self._is_unsent(name)]
        if unsent:
            shown = [shlex.quote(name) for name in unsent[:_SHOWN_PATHS]]
            more = f" and {len(unsent) - len(shown)} more" if len(unsent) > len(shown) else ""
            self._warn(
                f"{self._machine_names[machine]} has looked for {', '.join(shown)}{more}, which only this machine has, "
                f"so it may train something else. Send each file or folder, as in {_INCLUDE.format(shown[0])}, "
                "or use `geartrain run --exclude PATH` for what that machine does not need"
            )
        return bool(unsent)

    def _is_unsent(self, name: str) -> bool:
        """What the job has written is mirrored in its time, and nobody should be told to send a secret."""
        if name not in self._seen:
            return False
        path = self.root / name
        self._compare(name, _status(path))
        if name in self._versions:
            return False
        if self._seen[name] == _FOLDER:
            return True
        with suppress(OSError), open_without_link(path) as file:
            return not has_secret_name(name, path.stat().st_size) and search_file(file) is None
        return False

    def _is_newer(self, change: PathChange, writer: int, *, is_quiet: bool = False) -> bool:
        self._compare(change.name, _status(self.root / change.name))
        own = self._versions.get(change.name)
        if own is None:
            return True
        # Only the writers' own counts decide. The two machines may have heard of different changes that have lost.
        if own.clock.get(writer, 0) >= change.clock.get(writer, 0):
            return False
        if change.clock.get(own.writer, 0) >= own.clock[own.writer]:
            return True
        if own.writer < writer:
            own.clock = _merge(own.clock, change.clock)
            if not is_quiet and not self._has_content(change):  # it may have arrived from a third machine meanwhile
                first, second = self._machine_names[own.writer], self._machine_names[writer]
                self._warn(f"{first} and {second} have both written {change.name}; the version of {first} stays")
        return writer <= own.writer

    def _is_users(self, name: str) -> bool:
        # Not `in self._users_files`: on some file systems, Train.py is train.py.
        return self._machine == 0 and name not in self._written and os.path.lexists(self.root / name)

    def _has_content(self, change: PathChange) -> bool:
        path = self.root / change.name
        status = _status(path)
        if status is None or not stat.S_ISREG(status.st_mode) or status.st_size != change.size:
            return False
        with suppress(GeartrainError):
            return hash_file(path) == change.sha256
        return False

    def _place(self, content: Path, name: str, change: PathChange) -> None:
        path = self.root / name
        path.parent.mkdir(parents=True, exist_ok=True)
        own = self._versions.get(name)
        if self._machine == 0 and own is not None and 0 in own.clock and path.is_file():
            shutil.copyfile(content, path)  # a rank may still have it open, as a log, and would write into the void
        else:
            content.chmod(0o755 if change.is_executable else 0o644)
            content.replace(path)
        os.utime(path, ns=(change.modified_ns, change.modified_ns))


def open_without_link(path: Path) -> io.BufferedReader:
    """Open a file for reading. Raises `OSError` if it has become a link since it was listed."""
    return open(path, "rb", opener=lambda name, flags: os.open(name, flags | os.O_NOFOLLOW))


def _status(path: Path) -> os.stat_result | None:
    try:
        return path.lstat()
    except (FileNotFoundError, NotADirectoryError):
        return None


def _signature(status: os.stat_result) -> _Signature:
    return _FOLDER if stat.S_ISDIR(status.st_mode) else (status.st_size, status.st_mtime_ns, status.st_ino)


def _merge(first: dict[int, int], second: dict[int, int]) -> dict[int, int]:
    return {machine: max(first.get(machine, 0), second.get(machine, 0)) for machine in first | second}
