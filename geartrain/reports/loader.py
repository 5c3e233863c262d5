"""Reads saved runs and comparisons from their folders.

A run folder has run.json and its logs. A comparison folder has run folders, grid.json, which lists all its runs in
order, and baselines.json.
"""

from __future__ import annotations

import gzip
import io
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any, cast

from pydantic import BaseModel, Field

from geartrain.common.errors import ConfigurationError, FormatVersionError, TaskError
from geartrain.common.input_files import file_checksum, read_bytes, validate_json
from geartrain.common.resource_limits import MAX_SEED
from geartrain.common.storage import wrap_read_errors
from geartrain.common.stored_formats import COMPARISON, RUN_RESULT, with_remedy
from geartrain.core.results.run_result import ONE_WORKER, Baseline, RunResult, RunSetup
from geartrain.core.results.schemas import Count
from geartrain.core.trace.run_files import (
    MAX_RUN_FILE_BYTES,
    RUN_FILE,
    STEPS_FILE,
    TRACE_FILE,
    read_checksummed_json,
)
from geartrain.reports.schemas import ArgumentsSchema, FiniteFloat, StepSchema, TraceSchema

RESULTS_FILE = "compare.json"
GRID_FILE = "grid.json"
BASELINES_FILE = "baselines.json"

_START_OVER = "restore it, or start the comparison again in another folder"

JsonObject = Mapping[str, Any]


@dataclass(frozen=True, kw_only=True)
class TuningTrial:
    """A training with which a comparison tunes a strategy or, with one worker, that worker alone.

    Attributes:
        strategy: A compared strategy. One worker runs it only if a plain loop does other work.
        steps: The most that it may take.
    """

    cluster: str
    strategy: str
    workers: Annotated[Count, Field(ge=1)]
    batch: Annotated[Count, Field(ge=1)] = 1
    lr_scale: Annotated[FiniteFloat, Field(gt=0)] = 1.0
    seed: Annotated[int, Field(ge=0, le=MAX_SEED)] = 0
    steps: Annotated[Count, Field(ge=1)] = 1

    @property
    def subject(self) -> tuple[str, str, int]:
        """What it tunes."""
        return self.cluster, ONE_WORKER if self.workers == 1 else self.strategy, self.workers

    @property
    def key(self) -> tuple[object, ...]:
        """What it has in common with a later trial that replaces it, and has more steps."""
        return self.subject, self.batch, self.lr_scale, self.seed


class SavedGrid(BaseModel):
    """The content of grid.json: what a comparison was started with.

    Attributes:
        arguments: The arguments of `compare` that affect its results. Objects appear by name.
        restorable: Whether all arguments were plain values, so that the call can be repeated from this file.
        files: Content fingerprint of each user file that affects the runs.
        earlier_workers: Numbers of workers that the comparison had before it was resumed with others.
        step_limits: The steps that the comparison has chosen for runs so far, by the names of their folders.
        trials: Those that it has started so far, in order.
        runs: Each run by the name of its folder, in order.
    """

    arguments: ArgumentsSchema
    restorable: bool = False
    files: dict[str, str]
    earlier_workers: list[Count] = Field(default_factory=list)
    step_limits: dict[str, Annotated[Count, Field(ge=1)]] = Field(default_factory=dict)
    trials: list[TuningTrial] = Field(default_factory=list)
    runs: Annotated[dict[str, RunSetup], Field(min_length=1)]


def read_grid(folder: Path) -> SavedGrid:
    """Read grid.json. Raises `ConfigurationError` if it is missing or damaged."""
    if not (folder / GRID_FILE).is_file():
        raise ConfigurationError(
            f"there is no comparison to resume in {str(folder)!r}: it has no {GRID_FILE}\n"
            "  give the output folder of `compare`"
        )
    with with_remedy(_START_OVER):
        return cast(SavedGrid, read_checksummed_json(folder / GRID_FILE, COMPARISON, SavedGrid))


def read_baselines(folder: Path) -> dict[str, Baseline]:
    """Read a comparison's single-worker runs, by `RunSetup.baseline_name`."""
    with with_remedy(_START_OVER):
        return read_checksummed_json(folder / BASELINES_FILE, "list of baselines", dict[str, Baseline])


def read_run(folder: Path, *, require_checksum: bool = False) -> RunResult:
    """Read the result in a run's folder. Raises `TaskError` if its run.json is missing or damaged."""
    try:
        content = read_checksummed_json(folder / RUN_FILE, RUN_RESULT, RunResult, require_checksum=require_checksum)
    except FormatVersionError:
        raise
    except ConfigurationError as error:
        raise TaskError(str(error)) from error
    return cast(RunResult, content).replace(out=folder, baseline=None, from_cache=False)


def read_runs(folders: Sequence[Path], on_damage: Callable[[str], None] = lambda message: None) -> list[RunResult]:
    """Read all runs in or below `folders`, each once, and those of a comparison in its order.

    A run of a comparison that has no readable result appears as `RunResult.missing`.

    Args:
        on_damage: Called with a message for each damaged file.

    Raises:
        TaskError: If a folder has no run, or only damaged ones.
    """
    runs: dict[Path, RunResult] = {}
    for folder in folders:
        for path, run in _read_tree(folder, on_damage).items():
            runs.setdefault(path.resolve(), run)
    for run in runs.values():
        for message in _damaged_logs(run):
            on_damage(message)
    return list(runs.values())


def _read_tree(root: Path, on_damage: Callable[[str], None]) -> dict[Path, RunResult]:
    """Return the runs in or below `root` by their folder."""
    saved = {}
    problems = []
    with wrap_read_errors(root):
        run_files = sorted(root.rglob(RUN_FILE))
    for path in run_files:
        try:
            saved[path.parent] = read_run(path.parent)
        except FormatVersionError as error:
            problems.append(str(error))
        except TaskError as error:
            problems.append(f"{error}\n  remove it, or run it again")
    if problems and not saved:
        raise TaskError(problems[0])
    for problem in problems:
        on_damage(problem)

    runs = {}
    for path in sorted(root.rglob(GRID_FILE)):
        # Elsewhere, a file of this common name may well be the user's.
        if (path.parent / BASELINES_FILE).is_file():
            runs.update(_take_runs_of_comparison(path.parent, saved))
    runs.update(saved)
    if not runs:
        raise TaskError(
            f"there is no run in {str(root)!r}: neither it nor a folder below holds {RUN_FILE}\n"
            "  give the output folder of `train` or `compare`"
        )
    return runs


def _take_runs_of_comparison(folder: Path, saved: dict[Path, RunResult]) -> dict[Path, RunResult]:
    """Remove the runs of the comparison in `folder` from `saved`, and return them as `compare` returned them."""
    grid = read_grid(folder)
    baselines = read_baselines(folder)
    runs = {}
    for name, setup in grid.runs.items():
        if "\0" in name:
            raise TaskError(f"{str(folder / GRID_FILE)!r} is not a valid description of a grid: {name!r} is no folder")
        run = saved.pop(folder / name, None)
        # When a run gets more steps, the result of the shorter run stays until the longer one starts.
        if run is None or (run.setup.max_steps < setup.max_steps and run.timing.time_to_target is None):
            run = RunResult.missing(setup)
        runs[folder / name] = run.replace(baseline=baselines.get(run.setup.baseline_name))
    # Runs from before a change in the number of workers were continued by others, and would distort the ranking.
    for path, run in list(saved.items()):
        if path.parent == folder and run.setup.command == "compare" and run.setup.workers in grid.earlier_workers:
            del saved[path]
    return runs


# --- logs ---


def read_trace(run: RunResult) -> JsonObject | None:
    """Return the run's trace in Chrome trace format, or None if it is missing or damaged."""
    if run.out is None or TRACE_FILE not in run.files:  # a file of that name would be from an earlier attempt
        return None
    try:
        return _parse_trace(run.out / TRACE_FILE)
    except TaskError:
        return None


def read_step_records(run: RunResult) -> list[JsonObject]:
    """Return the lines of the run's steps.jsonl, one per rank and step, up to the first invalid one."""
    records = []
    if run.out is not None and STEPS_FILE in run.files:
        with suppress(TaskError):
            for record in _parse_steps(run.out / STEPS_FILE):
                records.append(record)
    return records


def _damaged_logs(run: RunResult) -> Iterator[str]:
    """Yield a warning for each log file of a run that does not match its schema or its checksum."""
    if run.out is None:
        return
    for name, checksum in run.files.items():
        path = run.out / name
        try:
            if name == STEPS_FILE:
                list(_parse_steps(path))
            else:
                _parse_trace(path)
            if file_checksum(path) != checksum:
                raise TaskError("it does not match its checksum")
        except TaskError as error:
            yield f"{str(path)!r} is damaged, cut off or gone: {error}"


def _read_file(path: Path) -> bytes:
    return read_bytes(path, "file", TaskError, MAX_RUN_FILE_BYTES)


def _parse_steps(path: Path) -> Iterator[JsonObject]:
    for number, line in enumerate(_read_file(path).splitlines(), start=1):
        yield validate_json(StepSchema, line, f"line {number}", "step", TaskError)


def _parse_trace(path: Path) -> JsonObject:
    try:
        with gzip.open(io.BytesIO(_read_file(path))) as file:
            text = file.read(MAX_RUN_FILE_BYTES)
    except (OSError, EOFError, zlib.error) as error:
        raise TaskError(f"it is not a valid gzip file: {error}") from error
    return validate_json(TraceSchema, text, "it", "trace", TaskError)
