"""The folder in which a node runs a job's script. It lets the script use the paths that it uses on the main machine.

    files/     stands for the main machine's root, so a path with ".." leads where it does there, and never out of here
    home/      the script's "~", if the user has included something from there. It holds only links: to what was sent,
               and otherwise to this machine's own files, such as its caches and logins

Only an absolute path in a script cannot work, since that would mean writing outside the pool's folder.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Collection
from contextlib import suppress
from pathlib import Path

from geartrain.pool.messages import FileContent, Manifest

CopyContent = Callable[[FileContent, Path], None]


class JobFolder:
    """One start of a script, in the empty folder `root`.

    Attributes:
        working: The script's working folder.
        end_file: See `script_environment`.
    """

    def __init__(self, root: Path, manifest: Manifest) -> None:
        self.manifest = manifest
        self._root = root.resolve()  # as the script will see it
        self._files = self._root / "files"
        self._home = self._root / "home" if manifest.home_paths else Path(os.path.expanduser("~"))
        self.working = self._files.joinpath(*manifest.working_folder)
        self.end_file = self._root / "ended"

    def unpack(self, copy: CopyContent, kept_cache: Path) -> None:
        """Create the job's files. `kept_cache` becomes "~/.cache" if this machine has none, to keep downloads."""
        manifest = self.manifest
        self.working.mkdir(parents=True)
        # Oldest first, so that the times of folders, and of creation, have about the same order.
        for name, content in sorted(manifest.files.items(), key=lambda item: manifest.modified_ns.get(item[0], 0)):
            path = self.working / name
            path.parent.mkdir(parents=True, exist_ok=True)
            copy(content, path)  # not a link, since the script may change it
            path.chmod(0o755 if content.is_executable else 0o644)
            if name in manifest.modified_ns:
                os.utime(path, ns=(manifest.modified_ns[name],) * 2)
        if manifest.home_paths:
            sent = self._files.joinpath(*manifest.home)
            paths = [Path(name) for name in manifest.home_paths if (sent / name).exists()]
            _link_home(self._home, Path(os.path.expanduser("~")), sent, paths)
            if not os.path.lexists(self._home / ".cache"):
                kept_cache.mkdir(exist_ok=True)
                (self._home / ".cache").symlink_to(kept_cache)

    def variables(self) -> dict[str, str]:
        """Return the environment that belongs to this start."""
        variables = {"PWD": str(self.working), **self.manifest.seeds.variables(self._root / "starts")}
        return variables | {"HOME": str(self._home)} if self.manifest.home_paths else variables

    def with_main_paths(self, text: str) -> str:
        """Return a script's output with paths that mean the same on the main machine."""
        for folder in (self.working, *self.working.parents[: len(self.manifest.working_folder)]):
            prefix = "" if folder == self.working else f"{os.path.relpath(folder, self.working)}/"
            text = text.replace(f"{folder}/", prefix)
        home = re.escape(str(self._home))
        return re.sub(rf"(?<![\w/.-]){home}/", "~/", text)


def _link_home(home: Path, own: Path, sent: Path, paths: Collection[Path]) -> None:
    """Fill the new folder `home` with links to `paths` in `sent`, and to everything else in `own`."""
    home.mkdir()
    for name in {path.parts[0] for path in paths}:
        if Path(name) in paths:
            (home / name).symlink_to(sent / name)
        else:
            below = [path.relative_to(name) for path in paths if path.parts[0] == name]
            _link_home(home / name, own / name, sent / name, below)
    with suppress(OSError):  # this machine has no such folder
        for name in set(os.listdir(own)) - set(os.listdir(home)):
            (home / name).symlink_to(own / name)
