"""What a program for torchrun gets on other machines: a job's usual files, and the checkpoints that it may resume from.

Each rank looks for those by itself, often before it has a group. So they travel with the job, also if git ignores them.
"""

from __future__ import annotations

import os
import re
import stat
import time
from collections.abc import Sequence
from functools import cache
from pathlib import Path

from geartrain.common.errors import ConfigurationError
from geartrain.common.units import format_size
from geartrain.pool.files import FileSource
from geartrain.pool.messages import Manifest
from geartrain.pool.programs.paths import MirroredPaths, read_written_files
from geartrain.pool.programs.settings import PROGRAM_VARIABLE, ProgramSettings
from geartrain.pool.run_record import RunRequest
from geartrain.pool.seeds import JobSeeds
from geartrain.pool.selection import MAX_FILES, FileSelection
from geartrain.pool.shipment import Shipment

MAX_CHECKPOINT_BYTES = 10_000_000_000

_SHOWN_PATHS = 5
_CHECKPOINT_FILE = re.compile(r".*\.(?:pt|pth|pth\.tar|ckpt|safetensors|distcp)")
_CHECKPOINT_WORD = re.compile(r"(?<![a-z])(?:checkpoint|ckpt|snapshot)s?(?![a-z])")
_CHECKPOINT_MARKERS = ("trainer_state.json", ".metadata", "random_states_0.pkl")
_DATA_FOLDERS = {"data", "dataset", "datasets"}


class ProgramShipment(Shipment):
    """See `Shipment`. It also raises `ConfigurationError` if the checkpoints are too large.

    Args:
        job_start_ns: When the job began, if it starts again. All that has been written since then is sent too.
    """

    def __init__(self, request: RunRequest, node_command: Sequence[str], job_start_ns: int | None = None) -> None:
        self._node_command = node_command
        self._is_restart = job_start_ns is not None
        self._job_start_ns = job_start_ns or time.time_ns()
        super().__init__(request, node_command)
        self.job_variables = {PROGRAM_VARIABLE: ProgramSettings(exclude=tuple(request.exclude)).model_dump_json()}

    def create_manifest(self, source: FileSource, seeds: JobSeeds) -> Manifest:
        times = {name: path.stat().st_mtime_ns for name, path in self.selection.files.items()}
        return super().create_manifest(source, seeds).replace(modified_ns=times)

    def renewed(self) -> Shipment:
        return ProgramShipment(self.request, self._node_command, self._job_start_ns)

    def _add_checkpoints(self, selection: FileSelection) -> None:
        root = Path.cwd()
        written = read_written_files(root)
        named = [os.path.normpath(os.path.relpath(word)) for word in selection.unsent]

        @cache
        def is_checkpoint_folder(folder: Path) -> bool:
            if folder == Path():
                return False
            has_marker = any(os.path.exists(root / folder / marker) for marker in _CHECKPOINT_MARKERS)
            is_named = str(folder) in named or _CHECKPOINT_WORD.search(folder.name.lower()) is not None
            return has_marker or is_named or is_checkpoint_folder(folder.parent)

        def is_wanted(name: str, status: os.stat_result) -> bool:
            path = Path(name)
            if self._is_restart and status.st_ctime_ns > self._job_start_ns:
                return True
            if name in written or name in named or is_checkpoint_folder(path.parent):
                return True
            return _CHECKPOINT_FILE.fullmatch(name) is not None and _DATA_FOLDERS.isdisjoint(path.parts)

        sizes = {
            name: status.st_size
            for name, status in MirroredPaths(root, self.request.exclude).walk()
            if stat.S_ISREG(status.st_mode) and is_wanted(name, status)
        }
        added = selection.add_outputs(list(sizes))
        if not self._is_restart:  # a job that runs must not fail over its own checkpoints
            _check_size({name: sizes[name] for name in added})


def _check_size(sizes: dict[str, int]) -> None:
    total = sum(sizes.values())
    if total <= MAX_CHECKPOINT_BYTES and len(sizes) <= MAX_FILES:
        return
    by_path: dict[str, int] = {}
    for name, size in sizes.items():
        path = os.path.dirname(name) or name
        by_path[path] = by_path.get(path, 0) + size
    largest = sorted(by_path, key=lambda path: -by_path[path])[:_SHOWN_PATHS]
    raise ConfigurationError(
        "every rank gets the checkpoints in this folder, since the program may resume from one. They have {} in {} "
        "files, and the limit is {} or {} files. The largest are:\n{}\n"
        "  leave out those that it does not need, with `geartrain run --exclude PATH`\n"
        "  to send a file or a folder of any size, use `geartrain run --include PATH`",
        format_size(total),
        len(sizes),
        format_size(MAX_CHECKPOINT_BYTES),
        MAX_FILES,
        "\n".join(f"  {format_size(by_path[path]):>8}  {path}" for path in largest),
    )
