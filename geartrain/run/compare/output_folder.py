"""Files that a comparison stores next to its runs so that it can be resumed.

grid.json        the user's options, every run's configuration, and fingerprints of user files; written first
baselines.json   single-worker compute time for the global batch, per cluster and batch size
compute.json     measured operator times, if the simulation uses them
compare.json     the list that `--json` prints, with each run's efficiency and error; written last
"""

from __future__ import annotations

import json
import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from geartrain.common.errors import ConfigurationError, GeartrainError, OutputError
from geartrain.common.output_files import output_folder, remove_outputs, write_files_atomically
from geartrain.perf.trace.run_files import RUN_FILE, checksummed_json, pretty_json, read_checksummed_json, to_jsonable
from geartrain.report.page import REPORT_FILE
from geartrain.report.schemas import ComparisonGridSchema, NonNegative
from geartrain.run.compare.grid import ComparisonGrid, without_step_limit
from geartrain.run.compare.single_run import CHECKPOINT_DIR

FORMAT_VERSION = 2
COMPARISON_CONFIG_FILE = "grid.json"
BASELINES_FILE = "baselines.json"
COMPARISON_RESULTS_FILE = "compare.json"
OP_TIMINGS_FILE = "compute.json"


@contextmanager
def open_comparison_folder(grid: ComparisonGrid) -> Iterator[ComparisonFolder | None]:
    """Lock and prepare a comparison's output folder, or yield None if it saves no files.

    See `output_folder` for the errors.
    """
    names = [
        COMPARISON_CONFIG_FILE,
        BASELINES_FILE,
        COMPARISON_RESULTS_FILE,
        OP_TIMINGS_FILE,
        REPORT_FILE,
        *(cell.folder_name for cell in grid.cells),
    ]
    if grid.out is not None and os.path.isdir(grid.out):
        names += [path.name for path in grid.out.glob("*--*--[0-9]*") if _is_run_folder(path)]
    resume = grid.resume or (False if _can_resume(grid) else None)  # an error suggests resuming only if it would work
    with output_folder(grid.out, names, resume=resume, overwrite=grid.overwrite):
        if grid.out is not None and grid.overwrite:
            remove_outputs(grid.out, names)
        yield None if grid.out is None else ComparisonFolder(grid.out, grid)


def _can_resume(grid: ComparisonGrid) -> bool:
    """Return whether the output folder has a comparison that `grid` could continue."""
    if grid.out is None or grid.overwrite:
        return False
    try:
        saved = read_comparison_config(grid.out)
        _check_resumable(grid.out, saved, grid)
    except GeartrainError:
        return False
    # The command line also rejects options that differ only in spelling, or that it would restore from the folder.
    return not grid.asked or {**saved["asked"], "steps": None} == {**grid.asked, "steps": None}


def _check_resumable(folder: Path, saved: Mapping[str, Any], grid: ComparisonGrid) -> None:
    """Raise `ConfigurationError` unless `grid` is the `saved` comparison, apart from more steps or other ranks."""
    _check_user_files_unchanged(folder, saved["files"], grid.files)
    saved_steps = max(config.get("steps", 0) for config in saved["cells"].values())
    if grid.steps < saved_steps:
        raise ConfigurationError(
            f"the comparison in {str(folder)!r} has {saved_steps} steps, so it cannot resume with {grid.steps}\n"
            f"  give --steps {saved_steps} or more, or start a new one in another folder"
        )
    if saved["asked"].get("resized_from") == grid.asked.get("resized_from"):
        _check_same_config(
            folder,
            {name: without_step_limit(config) for name, config in saved["cells"].items()},
            {cell.folder_name: without_step_limit(to_jsonable(grid.config(cell))) for cell in grid.cells},
        )


def _is_run_folder(path: Path) -> bool:
    return (path / RUN_FILE).exists() or (path / CHECKPOINT_DIR).exists()


class ComparisonFolder:
    """The output folder of a strategy comparison. On resume, it checks that the configuration is compatible.

    Attributes:
        problems: Write errors, which do not stop the comparison.
    """

    def __init__(self, path: Path, grid: ComparisonGrid) -> None:
        self.path = path
        self.baselines: dict[str, float | None] = {}
        self.problems: list[str] = []
        cells = {cell.folder_name: grid.config(cell) for cell in grid.cells}
        content = {"format": FORMAT_VERSION, "asked": grid.asked, "files": grid.files, "cells": cells}
        if grid.resume:
            saved = read_comparison_config(self.path)
            _check_resumable(self.path, saved, grid)
            if saved["cells"] != to_jsonable(cells):  # save the new steps or world sizes for later resumes
                write_files_atomically({self.path / COMPARISON_CONFIG_FILE: checksummed_json(content)})
            self.baselines = read_checksummed_json(
                self.path / BASELINES_FILE, "list of baselines", dict[str, NonNegative | None]
            )
            return
        write_files_atomically(
            {
                self.path / BASELINES_FILE: checksummed_json({}),
                self.path / COMPARISON_CONFIG_FILE: checksummed_json(content),
            }
        )

    def save_baseline(self, name: str, seconds: float | None) -> None:
        """Save the compute time of a single-worker baseline run, so that resuming need not repeat it."""
        self.baselines[name] = seconds
        self._write(BASELINES_FILE, checksummed_json(self.baselines))

    def write_results(self, objects: list[dict[str, Any]]) -> None:
        """Write the results of all runs to `compare.json`."""
        self._write(COMPARISON_RESULTS_FILE, pretty_json(objects))

    def _write(self, name: str, content: bytes) -> None:
        try:
            write_files_atomically({self.path / name: content})
        except OutputError as error:
            self.problems.append(str(error))


def read_comparison_config(folder: Path) -> dict[str, Any]:
    """Read `grid.json` from `folder`. Raises `ConfigurationError` if it is missing or incompatible."""
    if not (folder / COMPARISON_CONFIG_FILE).is_file():
        raise ConfigurationError(
            f"there is no comparison to resume in {str(folder)!r}: it has no {COMPARISON_CONFIG_FILE}\n"
            "  give a folder that `geartrain compare --out` wrote"
        )
    return read_checksummed_json(folder / COMPARISON_CONFIG_FILE, "description of a grid", ComparisonGridSchema)


def _check_user_files_unchanged(folder: Path, saved: Mapping[str, str], current: Mapping[str, str]) -> None:
    """Raise `ConfigurationError` if user code or input files changed since the comparison started."""
    changed = [name for name in saved if current.get(name) != saved[name]]
    if changed:
        raise ConfigurationError(
            f"the grid in {str(folder)!r} was started with other versions of the files {', '.join(changed)}\n"
            "  restore them to resume, or start a new one in another folder with --out"
        )


def diff_configs(saved: Any, current: Any, path: str = "") -> list[str]:
    """Return one message per difference between a saved and a current JSON configuration, with its key path."""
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
