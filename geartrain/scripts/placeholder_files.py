"""Small files that stand in for checkpoints of made-up weights while a shapes-only simulation runs.

They are real files, so any rank can list, copy, rename and load them. They never replace a file that holds anything
else: such a write goes to the run's temporary folder, where later reads find it. All are deleted when the run ends,
because a real run might otherwise resume from one.
"""

from __future__ import annotations

import functools
import hashlib
import io
import json
import os
import shutil
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

MARKER = b"This checkpoint comes from a simulation by geartrain, and holds no weights.\n"
_LOG_FILE = "placeholder-files.jsonl"
_replace = os.replace  # before it is patched


def absolute_path(file: Any) -> str:
    """Return the absolute path of a file name or an open file, or "" if it is a stream without a name."""
    file = getattr(file, "name", None) if isinstance(file, io.IOBase) else file
    return os.path.abspath(os.fsdecode(file)) if isinstance(file, str | bytes | os.PathLike) else ""


def _is_placeholder_file(path: str | Path) -> bool:
    if not os.path.isfile(path):  # opening a pipe would block
        return False
    with suppress(OSError), open(path, "rb") as file:
        return file.read(len(MARKER)) == MARKER
    return False


class PlaceholderFiles:
    """The placeholder files of one run. `folder` is temporary, and shared by its ranks.

    Attributes:
        diverts_all: Whether every checkpoint goes to `folder`, because the user has not asked to run this far.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.diverts_all = False

    def write(self, file: Any, content: bytes) -> None:
        """Write a placeholder to a path or an open file."""
        path = absolute_path(file)
        if self.diverts_all and not path:  # a stream, which may be an upload
            return
        self._log(path)
        if hasattr(file, "write") and not self.diverts_all:
            file.write(MARKER + content)
            return
        holds_other_data = os.path.isfile(path) and os.path.getsize(path) and not _is_placeholder_file(path)
        target = self._diverted_path(path) if holds_other_data or self.diverts_all else Path(path)
        temporary = target.with_name(f".{target.name}.{os.getpid()}")  # another rank may read or write the target
        temporary.write_bytes(MARKER + content)
        _replace(temporary, target)

    def read(self, file: Any) -> bytes | None:
        """Return the content of the placeholder at a path or in an open file, or None if it is something else."""
        path = absolute_path(file)
        for candidate in (self._diverted_path(path), Path(path)):
            if _is_placeholder_file(candidate):
                return candidate.read_bytes().removeprefix(MARKER)
        return None

    def forget(self, file: Any) -> None:
        """Let reads of a path see its real file again."""
        self._diverted_path(absolute_path(file)).unlink(missing_ok=True)

    def delete_all(self) -> None:
        """Delete the placeholders that the ranks have written, copied or moved."""
        log = self.folder / _LOG_FILE
        paths = set(map(json.loads, log.read_text(encoding="utf-8").splitlines())) if log.exists() else set()
        for path in map(Path, paths):
            for file in path.rglob("*") if path.is_dir() else [path]:
                if _is_placeholder_file(file) and not file.is_symlink():
                    file.unlink()
            self.forget(path)
        log.unlink(missing_ok=True)

    def install_hooks(self) -> None:
        """Permanently patch copying and renaming, so that they follow placeholders and replace no real file."""
        patched: Any = shutil
        patched.copyfile = self._wrap_transfer(shutil.copyfile, moves=False)
        patched = os
        patched.rename = self._wrap_transfer(os.rename, moves=True)
        patched.replace = self._wrap_transfer(os.replace, moves=True)

    def _wrap_transfer(self, transfer: Callable[..., Any], moves: bool) -> Callable[..., Any]:
        @functools.wraps(transfer)
        def transfer_placeholder_or_file(src: Any, dst: Any, **options: Any) -> Any:
            source = absolute_path(src)
            is_same = source == absolute_path(dst)
            content = None if is_same or options.get("src_dir_fd") else self.read(src)
            if content is None:
                result = transfer(src, dst, **options)
                if not is_same:
                    self.forget(dst)
                if os.path.isdir(dst) and (self.folder / _LOG_FILE).exists():
                    self._log(absolute_path(dst))
                return result
            self.write(dst, content)
            if not moves:
                return dst
            self.forget(source)
            if _is_placeholder_file(source):
                os.unlink(source)
            return None

        return transfer_placeholder_or_file

    def _diverted_path(self, path: str) -> Path:
        return self.folder / hashlib.sha256(os.fsencode(path)).hexdigest()

    def _log(self, path: str) -> None:
        if path:
            with (self.folder / _LOG_FILE).open("a", encoding="utf-8") as log:
                log.write(json.dumps(path) + "\n")
