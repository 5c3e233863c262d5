"""Files that a comparison stores next to its runs so that it can be resumed.

grid.json        the arguments, every run's setup, and fingerprints of user files; written first
baselines.json   single-worker step time for the global batch, per cluster and batch size
compute.json     measured operator times, if the simulation uses them
compare.tex      the printed table, for LaTeX
compare.json     one row of results per run; written last
"""

from __future__ import annotations

import json
import os
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

from geartrain.common.errors import ConfigurationError, GeartrainError, OutputError
from geartrain.common.input_files import changed_files
from geartrain.common.options import Option
from geartrain.common.output_files import output_folder, remove_outputs, write_files_atomically
from geartrain.common.stored_formats import COMPARISON, with_remedy
from geartrain.compare.grid import Adjustments, Grid, LrSearchKey, folder_name, lr_search_key
from geartrain.compare.saved_task import check_saved_task_is_trusted
from geartrain.core.results.run_result import Baseline, RunSetup
from geartrain.core.trace.run_files import REPORT_FILE, RUN_FILE, checksummed_json, pretty_json, to_jsonable
from geartrain.reports.loader import (
    BASELINES_FILE,
    GRID_FILE,
    RESULTS_FILE,
    SavedGrid,
    read_baselines,
    read_grid,
    read_run,
)
from geartrain.trainer.run.resume import CHECKPOINT_DIR, check_run_folder

OP_TIMINGS_FILE = "compute.json"
LATEX_FILE = "compare.tex"

_MAX_LISTED_DIFFERENCES = 10


class ComparisonFolder:
    """The output folder of a comparison. On resume, it checks that the comparison is the same.

    Attributes:
        grid: The comparison, with the earlier workers and the adjustments of one that is resumed.
        problems: Write errors, which do not stop the comparison.
    """

    def __init__(self, path: Path, grid: Grid) -> None:
        self.path = path
        self.baselines: dict[str, Baseline] = {}
        self.grid = grid
        self.problems: list[str] = []
        if not grid.options.resume:
            write_files_atomically({path / BASELINES_FILE: checksummed_json({}), path / GRID_FILE: _saved(grid)})
            return
        saved = read_grid(path)
        _check_resumable(path, saved, grid)
        self.baselines = read_baselines(path)
        check_run_folders(path / name for name in saved.runs)
        earlier = {*saved.earlier_workers, *_worker_counts(saved.runs)}
        self.grid = replace(
            grid,
            earlier_workers=sorted(earlier - _worker_counts(grid.setups)),
            adjustments=_saved_adjustments(saved, grid),
        )
        # Later resumes must know of more steps, other workers or another budget.
        has_other_budget = saved.arguments.get("one_worker_budget") != grid.arguments.get("one_worker_budget")
        if saved.runs != self.grid.setups or has_other_budget:
            write_files_atomically({path / GRID_FILE: _saved(self.grid)})

    def save_grid(self, grid: Grid) -> None:
        """Save the list of runs before a round that adds some, or changes their steps."""
        self._write(GRID_FILE, _saved(grid))

    def save_baseline(self, name: str, baseline: Baseline) -> None:
        """Save the result of a single-worker run, so that resuming need not repeat it."""
        self.baselines[name] = baseline
        self._write(BASELINES_FILE, checksummed_json({key: vars(value) for key, value in self.baselines.items()}))

    def write_results(self, records: list[dict[str, Any]], latex: str) -> None:
        """Write the results of all runs to compare.json, and their table to compare.tex."""
        self._write(LATEX_FILE, latex.encode(errors="replace"))
        self._write(RESULTS_FILE, pretty_json(records))

    def _write(self, name: str, content: bytes) -> None:
        try:
            write_files_atomically({self.path / name: content})
        except OutputError as error:
            self.problems.append(str(error))


def _saved(grid: Grid) -> bytes:
    saved = SavedGrid.model_validate(
        {
            "arguments": grid.arguments,
            "restorable": grid.restorable,
            "files": grid.files,
            "earlier_workers": grid.earlier_workers,
            "step_limits": grid.adjustments.step_limits,
            "trials": grid.adjustments.trials,
            "runs": grid.setups,
        }
    )
    runs = {name: dict(setup) for name, setup in saved.runs.items()}
    return checksummed_json(COMPARISON.stamp({**dict(saved), "runs": runs}))


def check_run_folders(folders: Iterable[Path]) -> None:
    """Raise `ConfigurationError` if one of these runs cannot be read. Later, that would count as the run's failure."""
    for folder in folders:
        if (folder / RUN_FILE).exists():
            with with_remedy("restore it, or delete it to repeat that run"):
                read_run(folder, require_checksum=True)
        check_run_folder(folder)


def _has_added_scale(setup: RunSetup, saved: SavedGrid) -> bool:
    """Return whether the run has a learning-rate scale that the user did not give."""
    given = saved.arguments.get("lr_scales")
    return not setup.is_trial and given is not None and setup.lr_scale not in given


def _given_steps(saved: SavedGrid) -> int:
    return max(setup.given_steps or setup.max_steps for setup in saved.runs.values())


def _saved_adjustments(saved: SavedGrid, grid: Grid) -> Adjustments:
    """Return what the `saved` comparison has decided, for `grid`, which may have more steps or other workers."""
    added: dict[LrSearchKey, list[float]] = {}
    for setup in saved.runs.values():
        if setup.lr_scale is not None and _has_added_scale(setup, saved):
            scales = added.setdefault(lr_search_key(setup), [])
            if setup.lr_scale not in scales:  # each seed repeats it
                scales.append(setup.lr_scale)

    limits = {}
    for name, steps in saved.step_limits.items():
        has_lost_early = steps < _given_steps(saved)
        limits[name] = steps if has_lost_early else max(steps, grid.options.steps)
    most_workers = max(_worker_counts(saved.runs))
    for name, setup in grid.setups.items():
        continued = folder_name(setup.model_copy(update={"workers": most_workers}))
        if name not in saved.runs and continued in limits:  # its checkpoint may be beyond the comparison's steps
            limits[name] = limits[continued]

    trials = tuple(trial for trial in saved.trials if grid.compared_run(trial) is not None)
    return Adjustments(step_limits=limits, added_lr_scales=added, trials=trials)


@contextmanager
def open_comparison_folder(grid: Grid) -> Iterator[ComparisonFolder | None]:
    """Lock and prepare a comparison's output folder, or yield None if it saves no files.

    See `output_folder` for the errors.
    """
    out = grid.options.out
    names = [GRID_FILE, BASELINES_FILE, RESULTS_FILE, LATEX_FILE, OP_TIMINGS_FILE, REPORT_FILE, *grid.setups]
    if out is not None and os.path.isdir(out):  # the runs of an earlier comparison
        names += [path.name for path in out.glob("*--*--[0-9]*") if _is_run_folder(path)]
    resume: bool | None = grid.options.resume
    if not resume and not _can_resume(grid):
        resume = None  # so that an error does not suggest it
    with output_folder(out, names, resume=resume, overwrite=grid.options.overwrite):
        if out is None:
            yield None
            return
        if grid.options.overwrite:
            remove_outputs(out, names)
        yield ComparisonFolder(out, grid)


def _is_run_folder(path: Path) -> bool:
    return (path / RUN_FILE).exists() or (path / CHECKPOINT_DIR).exists()


def restore_arguments(folder: Path, given: Mapping[str, Any]) -> dict[str, Any]:
    """Return the arguments of `compare` that continue the comparison in `folder`: the saved ones, and then `given`.

    With other numbers of workers, the global batch size stays. `compare` rejects any other change but more steps.
    """
    saved = read_grid(folder)
    if not saved.restorable:
        raise ConfigurationError(
            f"the comparison in {str(folder)!r} was started with Python objects: "
            "continue with the same call of geartrain.compare and resume=True"
        )
    arguments: dict[str, Any] = dict(saved.arguments)
    for name in ("task", "workload"):
        if arguments.get(name) and name not in given:
            check_saved_task_is_trusted(arguments[name])
    if "workers" in given and set(given["workers"]) != _worker_counts(saved.runs) and not arguments.get("batch"):
        arguments["batch"] = max(setup.batch for setup in saved.runs.values() if not setup.is_trial)
    return {**arguments, **given}


# --- whether a comparison can be resumed ---


def _can_resume(grid: Grid) -> bool:
    out = grid.options.out
    if out is None or grid.options.overwrite:
        return False
    try:
        _check_resumable(out, read_grid(out), grid)
    except GeartrainError:
        return False
    return True


def _worker_counts(setups: Mapping[str, RunSetup]) -> set[int]:
    return {setup.workers for setup in setups.values() if not setup.is_single} or {1}


def comparable_values(setup: RunSetup) -> dict[str, Any]:
    """Return a run's setup as JSON values, without the numbers of steps, which may grow on resume."""
    values: dict[str, Any] = to_jsonable(dict(setup))
    for name in ("max_steps", "given_steps", "schedule_steps"):
        del values[name]
    for name in ("effect", "steps_per_period", "warmup_steps"):  # these follow from the strategy, or from its choice
        del values[name]
    return values


def check_input_files(folder: Path, saved: Mapping[str, str], current: Mapping[str, str]) -> None:
    """Raise `ConfigurationError` if one of the user's files has changed since the work in `folder` was started."""
    changed = changed_files(saved, current)
    if changed:
        raise ConfigurationError(
            "the runs in {!r} were started with other versions of the files {}\n"
            "  restore them to resume, or start over in another folder with {}",
            str(folder),
            ", ".join(changed),
            Option("out"),
        )


def _check_resumable(folder: Path, saved: SavedGrid, grid: Grid) -> None:
    """Raise `ConfigurationError` unless `grid` is the `saved` comparison, apart from more steps or other workers."""
    check_input_files(folder, saved.files, grid.files)
    saved_steps = _given_steps(saved)
    if grid.options.steps < saved_steps:
        raise ConfigurationError(
            "the comparison in {!r} has {} steps, so it cannot resume with {}\n"
            "  give {} or more, or start a new one in another folder",
            str(folder),
            saved_steps,
            grid.options.steps,
            Option("steps", saved_steps),
        )
    requested = {}
    for name, setup in saved.runs.items():
        if not setup.is_trial and not _has_added_scale(setup, saved):
            requested[name] = setup
    differences = _setup_differences(requested, grid.setups)
    if differences:
        lines = [*_argument_differences(saved.arguments, grid.arguments), *differences]
        raise ConfigurationError(
            f"the grid in {str(folder)!r} has different options:\n"
            + "".join(f"  {line}\n" for line in lines[:_MAX_LISTED_DIFFERENCES])
            + "  resume with the original options, or start a new one in another folder"
        )


def _argument_differences(saved: Mapping[str, Any], current: Mapping[str, Any]) -> list[str]:
    """Name the arguments that changed. Another spelling alone is no obstacle, so this only explains an error."""
    lines = []
    for name, value in current.items():
        if name not in ("steps", "workers", "one_worker_budget", "log_to", "log_every") and value != saved.get(name):
            lines.append(f"here {_describe_argument(name, value)}, there {_describe_argument(name, saved.get(name))}")
    return lines


def _describe_argument(name: str, value: object) -> str:
    if value is None or value is False:
        return f"no {Option(name)}"
    return str(Option(name, value))


def _setup_differences(saved: Mapping[str, RunSetup], current: Mapping[str, RunSetup]) -> list[str]:
    if _worker_counts(saved) == _worker_counts(current):
        before = [(name, comparable_values(setup)) for name, setup in saved.items()]
        after = [(name, comparable_values(setup)) for name, setup in current.items()]
    else:
        # Every run must be able to continue from the checkpoints of the largest earlier one.
        largest = max(_worker_counts(saved))
        continued = [setup for setup in saved.values() if setup.workers == largest or setup.is_single]
        before = [_without_workers(setup, largest) for setup in continued]
        after = [_without_workers(setup, largest) for setup in current.values()]

    values_before = dict(before)
    names_after = {name for name, _ in after}
    lines = [f"only there: {name}" for name in values_before if name not in names_after]
    for name, values in after:
        if name in values_before:
            lines += diff_configs(values_before[name], values)
        else:
            lines.append(f"only here: {name}")
    return list(dict.fromkeys(lines))  # several runs share most differences


def _without_workers(setup: RunSetup, workers: int) -> tuple[str, dict[str, Any]]:
    """Return the folder name that a run has with `workers`, and the values that do not depend on that number."""
    values = comparable_values(setup)
    del values["workers"]
    del values["samples_per_step"]
    values["config"].pop("services", None)
    return folder_name(setup.model_copy(update={"workers": workers})), values


def diff_configs(saved: Any, current: Any, path: str = "") -> list[str]:
    """Return one message per difference between a saved and a current JSON configuration, with its key path."""
    if saved == current:
        return []
    if not (isinstance(saved, dict) and isinstance(current, dict)):
        return [f"{path}: there {json.dumps(saved)}, here {json.dumps(current)}"]
    lines = []
    for key in saved | current:
        # An option that a later release has added. Any other value than its default shows in the strategy's name.
        if path.endswith("strategy_fields") and key not in saved and key != "framework":
            continue
        key_path = f"{path}.{key}" if path else key
        lines += diff_configs(saved.get(key), current.get(key), key_path)
    return lines
