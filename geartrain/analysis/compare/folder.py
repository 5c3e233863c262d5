"""Files that a comparison stores next to its runs so that it can be resumed.

grid.json        the user's options, every run's configuration, and fingerprints of user files; written first
baselines.json   single-worker compute time for the global batch, per cluster and batch size
compare.json     the list that `--json` prints, with each run's efficiency and error; written last
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from geartrain.analysis.compare.grid import Grid
from geartrain.common.errors import ConfigurationError, OutputError
from geartrain.common.write import lock_folder, write_files_atomically
from geartrain.perf.trace.files import RunFolder, checksummed_json, pretty_json, read_checksummed_json, to_jsonable

FORMAT = 2
GRID_FILE, BASELINES_FILE, COMPARE_FILE = "grid.json", "baselines.json", "compare.json"


class GridFolder:
    """The locked output folder of a comparison.

    The constructor checks that it is writable, not in use and, when resuming, holds the same grid.

    Attributes:
        problems: Write errors, which do not stop the comparison.
    """

    def __init__(self, grid: Grid) -> None:
        assert grid.out is not None, "a grid that writes nothing has no folder"
        self.path = RunFolder(grid.out).path
        self.baselines: dict[str, float | None] = {}
        self.problems: list[str] = []
        self._lock = ExitStack()
        self._lock.enter_context(lock_folder(self.path))
        try:
            self._begin(grid)
        except BaseException:
            self.close()
            raise

    def _begin(self, grid: Grid) -> None:
        cells = {cell.folder: grid.config(cell) for cell in grid.cells}
        content = {"format": FORMAT, "asked": grid.asked, "files": grid.files, "cells": cells}
        if grid.resume:
            saved = read_grid(self.path)
            _check_files(self.path, saved["files"], grid.files)
            if saved["asked"].get("resized_from") == grid.asked.get("resized_from"):
                _check_same_config(self.path, saved["cells"], to_jsonable(cells))
            else:  # resuming with new world sizes; save them for later resumes
                write_files_atomically({self.path / GRID_FILE: checksummed_json(content)})
            self.baselines = read_checksummed_json(self.path / BASELINES_FILE, "list of baselines")
            return
        write_files_atomically(
            {self.path / BASELINES_FILE: checksummed_json({}), self.path / GRID_FILE: checksummed_json(content)}
        )

    def close(self) -> None:
        """Release the folder lock."""
        self._lock.close()

    def save_baseline(self, name: str, seconds: float | None) -> None:
        """Save a single-worker compute time."""
        self.baselines[name] = seconds
        self._write(BASELINES_FILE, checksummed_json(self.baselines))

    def write_results(self, objects: list[dict[str, Any]]) -> None:
        """Write the list of results."""
        self._write(COMPARE_FILE, pretty_json(objects))

    def _write(self, name: str, content: bytes) -> None:
        try:
            write_files_atomically({self.path / name: content})
        except OutputError as error:
            self.problems.append(str(error))


def read_grid(folder: Path) -> dict[str, Any]:
    """Read `grid.json` from `folder`. Raises `ConfigurationError` if it is missing or incompatible."""
    if not (folder / GRID_FILE).is_file():
        raise ConfigurationError(
            f"there is no comparison to resume in {str(folder)!r}: it has no {GRID_FILE}\n"
            "  give a folder that `geartrain compare --out` wrote"
        )
    saved = read_checksummed_json(folder / GRID_FILE, "description of a grid")
    if saved.get("format") != FORMAT:
        raise ConfigurationError(f"the grid in {str(folder)!r} is of another version of geartrain; start a new one")
    return saved


def _check_files(folder: Path, saved: Mapping[str, str], current: Mapping[str, str]) -> None:
    """Raise `ConfigurationError` if user code or input files changed since the comparison started."""
    changed = [name for name in saved if current.get(name) != saved[name]]
    if changed:
        raise ConfigurationError(
            f"the grid in {str(folder)!r} was started with other versions of the files {', '.join(changed)}\n"
            "  restore them to resume, or start a new one in another folder with --out"
        )


def diff_configs(saved: Any, current: Any, path: str = "") -> list[str]:
    """List the differences between two JSON values, as `path: there ..., here ...`."""
    if isinstance(saved, dict) and isinstance(current, dict):
        return [
            line
            for key in [*saved, *(key for key in current if key not in saved)]
            for line in diff_configs(saved.get(key), current.get(key), f"{path}.{key}" if path else key)
        ]
    return [] if saved == current else [f"{path}: there {json.dumps(saved)}, here {json.dumps(current)}"]


def _check_same_config(folder: Path, saved: dict[str, Any], current: dict[str, Any]) -> None:
    if saved == current:
        return
    lines = [f"only there: {name}" for name in saved if name not in current]
    lines += [f"only here: {name}" for name in current if name not in saved]
    # Report a difference shared by several cells only once.
    lines += dict.fromkeys(
        line for name in saved if name in current for line in diff_configs(saved[name], current[name])
    )
    raise ConfigurationError(
        f"the grid in {str(folder)!r} has another configuration:\n"
        + "".join(f"  {line}\n" for line in lines[:10])
        + "  resume with the original options, or start a new one in another folder"
    )
