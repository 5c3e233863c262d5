"""What a grid keeps in its folder beside its runs, so that it can go on after it was ended.

grid.json           what was asked for, the complete configuration of every run, and fingerprints of the user's own
                    files that decide how runs go; written before anything runs
baselines.json      what one worker alone computes for the whole batch, for each cluster and batch
compare.json        the list that `--json` prints, with the efficiency of each run and why it failed; at the end
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from geartrain.analysis.compare.grid import Grid
from geartrain.common.errors import ConfigurationError, OutputError
from geartrain.common.write import used_alone, write_together
from geartrain.perf.trace.files import RunFolder, plain, read_sealed, readable, sealed

FORMAT = 2
GRID, BASELINES, COMPARE = "grid.json", "baselines.json", "compare.json"


class GridFolder:
    """The folder of a grid; found writable, free, and of the same grid where that goes on, before anything runs.

    Attributes:
        problems: what could not be written; the grid goes on without.
    """

    def __init__(self, grid: Grid) -> None:
        assert grid.out is not None, "a grid that writes nothing has no folder"
        self.path = RunFolder(grid.out).path
        self.baselines: dict[str, float | None] = {}
        self.problems: list[str] = []
        self._held = ExitStack()
        self._held.enter_context(used_alone(self.path))
        try:
            self._begin(grid)
        except BaseException:
            self.close()
            raise

    def _begin(self, grid: Grid) -> None:
        cells = {cell.folder: grid.config(cell) for cell in grid.cells}
        content = {"format": FORMAT, "asked": grid.asked, "files": grid.files, "cells": cells}
        if grid.resume:
            kept = read_grid(self.path)
            _check_files(self.path, kept["files"], grid.files)
            if kept["asked"].get("resized_from") == grid.asked.get("resized_from"):
                _check_same(self.path, kept["cells"], plain(cells))
            else:  # it goes on with other numbers of workers, and so do those who go on with it later
                write_together({self.path / GRID: sealed(content)})
            self.baselines = read_sealed(self.path / BASELINES, "list of baselines")
            return
        write_together({self.path / BASELINES: sealed({}), self.path / GRID: sealed(content)})

    def close(self) -> None:
        """Let others write to the folder."""
        self._held.close()

    def keep_baseline(self, name: str, seconds: float | None) -> None:
        """Remember what one worker alone computes."""
        self.baselines[name] = seconds
        self._write(BASELINES, sealed(self.baselines))

    def finish(self, objects: list[dict[str, Any]]) -> None:
        """Write the list of results."""
        self._write(COMPARE, readable(objects))

    def _write(self, name: str, content: bytes) -> None:
        try:
            write_together({self.path / name: content})
        except OutputError as error:
            self.problems.append(str(error))


def read_grid(folder: Path) -> dict[str, Any]:
    """`grid.json` of a folder; ConfigurationError when it has none."""
    if not (folder / GRID).is_file():
        raise ConfigurationError(
            f"there is no comparison to resume in {str(folder)!r}: it has no {GRID}\n"
            "  give a folder that `geartrain compare --out` wrote"
        )
    found = read_sealed(folder / GRID, "description of a grid")
    if found.get("format") != FORMAT:
        raise ConfigurationError(f"the grid in {str(folder)!r} is of another version of geartrain; start a new one")
    return found


def _check_files(folder: Path, kept: Mapping[str, str], now: Mapping[str, str]) -> None:
    """Refuse to go on where code, or what else decides how runs go, has another content than at the begin."""
    changed = [name for name in kept if now.get(name) != kept[name]]
    if changed:
        raise ConfigurationError(
            f"the grid in {str(folder)!r} was started with other versions of the files {', '.join(changed)}\n"
            "  restore them to resume, or start a new one in another folder with --out"
        )


def differences(kept: Any, now: Any, path: str = "") -> list[str]:
    """Where two values in JSON's words differ, as `path: there ..., here ...`."""
    if isinstance(kept, dict) and isinstance(now, dict):
        return [
            line
            for key in [*kept, *(key for key in now if key not in kept)]
            for line in differences(kept.get(key), now.get(key), f"{path}.{key}" if path else key)
        ]
    return [] if kept == now else [f"{path}: there {json.dumps(kept)}, here {json.dumps(now)}"]


def _check_same(folder: Path, kept: dict[str, Any], now: dict[str, Any]) -> None:
    if kept == now:
        return
    lines = [f"only there: {name}" for name in kept if name not in now]
    lines += [f"only here: {name}" for name in now if name not in kept]
    # The same difference in every cell is told once.
    lines += dict.fromkeys(line for name in kept if name in now for line in differences(kept[name], now[name]))
    raise ConfigurationError(
        f"the grid in {str(folder)!r} has another configuration:\n"
        + "".join(f"  {line}\n" for line in lines[:10])
        + "  resume with the original options, or start a new one in another folder"
    )
