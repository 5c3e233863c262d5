"""Notes the paths that a rank on another machine looks for in vain.

Files that git ignores stay on the main node. A program that takes one for optional would then train something else on
the other machines, without any error. Only Python's own functions are seen, and not what a library does in C.
`sitecustomize.py` imports this module before the program starts, so it needs only the standard library.
"""

from __future__ import annotations

import functools
import os
import sys
from contextlib import suppress
from typing import Any

_MAX_PATHS = 20_000

_missed: list[str] = []
_known: set[str] = set()


def watch_lookups(root: str) -> None:
    """From now on, note the paths in `root` that this process tests, reads or lists, and that do not exist."""
    prefix = os.path.join(root, "")
    original = os.stat

    def note(path: Any, *, is_removed: bool = False) -> None:
        with suppress(OSError, TypeError, ValueError):  # such as a descriptor; the program must not fail here
            full = os.path.abspath(os.fsdecode(path))
            if not full.startswith(prefix) or full in _known or len(_known) >= _MAX_PATHS:
                return
            if is_removed:
                _known.add(full)
            elif not os.path.lexists(full):
                _known.add(full)
                _missed.append(full)

    def audit(event: str, arguments: tuple[Any, ...]) -> None:
        if event in ("os.listdir", "os.scandir") or (event == "open" and not arguments[2] & os.O_CREAT):
            note(arguments[0])
        elif event in ("os.remove", "os.rename", "os.rmdir"):
            note(arguments[0], is_removed=True)

    @functools.wraps(original, assigned=("__name__", "__qualname__", "__doc__"))
    def stat(path: Any, **options: Any) -> os.stat_result:  # it has no audit event
        try:
            return original(path, **options)
        except FileNotFoundError:
            note(path)
            raise

    stat.__module__ = "os"  # where pickle finds it
    for functions in (os.supports_dir_fd, os.supports_fd, os.supports_follow_symlinks):  # `shutil` consults them
        if original in functions:
            functions.add(stat)
    os.stat = stat
    sys.addaudithook(audit)


def take_missed_paths() -> list[str]:
    """Return the paths that were noted since the last call, unless the program has created them, as a download does."""
    paths = [_missed.pop(0) for _ in range(len(_missed))]
    return [path for path in paths if not os.path.lexists(path)]
