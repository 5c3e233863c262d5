"""Exports finished runs to TensorBoard, Weights & Biases, MLflow, CSV or Parquet.

Runs are read from the folders that `train` and `compare` write, so they can be exported for any engine, at any time and
from any machine.
"""

from __future__ import annotations

import time
import uuid
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from geartrain.common.errors import ConfigurationError, TaskError, UnknownNameError
from geartrain.common.output_files import output_folder, remove_outputs, write_files_atomically
from geartrain.common.result import as_csv
from geartrain.common.storage import parse_location, reject_url
from geartrain.common.written_files import written_files
from geartrain.core.results.run_result import RunResult
from geartrain.reports.loader import read_runs, read_step_records
from geartrain.trainer.trackers.summary import is_number, run_config, run_summary
from geartrain.trainer.trackers.writers import TRACKER_WRITERS, Point, TrackedRun, import_library

Row = dict[str, Any]

_DESTINATIONS = {
    "csv": "FOLDER",
    "mlflow": "EXPERIMENT",
    "parquet": "FOLDER",
    "tensorboard": "FOLDER",
    "wandb": "PROJECT",
}


@dataclass(frozen=True)
class ExportedRun:
    """A run in the form that experiment trackers expect, in SI units.

    Attributes:
        name: Name of the run's folder, with parent folders if they are needed to tell the runs apart.
        config: The run's configuration.
        results: Summary metrics. Those that were not measured are omitted.
        steps: One row per step: step number, global loss, seconds since the start, the slowest worker's time and its
            breakdown, mean bytes sent per worker, the metrics of an evaluation as `eval_NAME`, and those of the
            strategy as `strategy/NAME`.
    """

    name: str
    config: Row
    results: dict[str, float]
    steps: Sequence[Row]


def export(folders: str | Path | Sequence[str | Path], to: str, *, overwrite: bool = False) -> list[str]:
    """Export finished runs to an experiment tracker or to table files, and return their names.

    Args:
        folders: Output folders of `train` or `compare`.
        to: "tensorboard:FOLDER", "wandb:PROJECT", "mlflow:EXPERIMENT", "csv:FOLDER" or "parquet:FOLDER". Trackers are
            configured by their usual environment variables, such as WANDB_MODE and MLFLOW_TRACKING_URI.
        overwrite: Replace earlier tables, or the TensorBoard events of runs with the same names. The other trackers
            always add new runs.

    Example:
        geartrain.compare(task="digits", workers=2, out="runs")
        geartrain.export("runs", to="tensorboard:logs")

    Raises:
        ConfigurationError: If the tracker's library is not installed.
        TaskError: If a folder has no run, or a damaged one.
    """
    kind, _, target = to.partition(":")
    if kind not in _DESTINATIONS:
        raise UnknownNameError("tracker", kind, _DESTINATIONS)
    if not target:
        raise ConfigurationError(f"the export needs a destination: {kind}:{_DESTINATIONS[kind]}")
    paths = [folders] if isinstance(folders, str | Path) else folders
    damage: list[str] = []
    loaded = read_runs([parse_location(path) for path in paths], damage.append)
    if damage:
        raise TaskError("\n".join([*damage, "  nothing was exported; give only the folders of intact runs"]))
    saved = {run.out: run for run in loaded if run.out is not None}
    if not saved:
        raise ConfigurationError("there is nothing to export: none of these runs has saved files")
    runs = []
    for run, name in zip(saved.values(), _unique_run_names(saved), strict=True):
        runs.append(ExportedRun(name, run_config(run), run_summary(run), _step_rows(run)))
    if _DESTINATIONS[kind] == "FOLDER":
        reject_url(target)
    elif overwrite:
        raise ConfigurationError(f"an export to {kind} always adds new runs, and cannot overwrite earlier ones")
    if kind == "tensorboard":
        _replace_tensorboard_events(runs, Path(target), overwrite)
    elif kind in TRACKER_WRITERS:
        _export_to_tracker(kind, runs, target)
    else:
        _export_tables(kind, runs, Path(target), overwrite)
    return [run.name for run in runs]


def _replace_tensorboard_events(runs: Sequence[ExportedRun], folder: Path, overwrite: bool) -> None:
    """Export `runs` and delete their earlier exports, which TensorBoard would draw as part of the same curves."""
    existing = _event_files(runs, folder)
    earlier = [name for name in existing if written_files(folder, name)]
    with output_folder(folder, earlier, overwrite=overwrite):
        _export_to_tracker("tensorboard", runs, str(folder))
        remove_outputs(folder, earlier)


def _event_files(runs: Sequence[ExportedRun], folder: Path) -> list[str]:
    names = []
    for run in runs:
        for path in (folder / run.name).glob("events.out.tfevents.*"):
            names.append(f"{run.name}/{path.name}")
    return names


def _unique_run_names(folders: Iterable[Path]) -> list[str]:
    """Name each folder by the end of its path, using as few components as make all names different."""
    paths = [folder.resolve().parts[1:] for folder in folders]
    depth = 1
    while len({path[-depth:] for path in paths}) < len(set(paths)):
        depth += 1
    return ["/".join(path[-depth:]) for path in paths]


def _step_rows(run: RunResult) -> list[Row]:
    """Return one row per step, counted from 0 as in steps.jsonl. Steps before a resume may have only a loss."""
    services = {rank["rank"] for rank in run.nodes.ranks if rank["role"] != "worker"}
    records_by_step: dict[int, list[Mapping[str, Any]]] = {}
    for record in read_step_records(run):
        if record["rank"] not in services:
            records_by_step.setdefault(record["step"], []).append(record)

    rows = []
    for step in sorted({*records_by_step, *(number - 1 for number in run.quality.losses)}):
        row: Row = {"step": step}
        records = records_by_step.get(step)
        if records:
            slowest = max(records, key=lambda record: record.get("time") or 0.0)
            row["step_time"] = slowest.get("time")
            for phase in ("compute", "exposed_communication", "wait"):
                row[phase] = slowest.get(phase)
            row["bytes_sent"] = sum(record.get("bytes") or 0 for record in records) / len(records)
        row["loss"] = run.quality.losses.get(step + 1)
        row["training_time"] = run.timing.loss_times.get(step + 1)
        for name, value in run.quality.evaluations.get(step + 1, {}).items():
            row[f"eval_{name}"] = value
        for name, values in run.quality.strategy_metrics.items():
            row[f"strategy/{name}"] = values.get(step + 1)
        rows.append({name: value for name, value in row.items() if is_number(value)})
    return rows


# --- exporters ---


def _export_to_tracker(kind: str, runs: Sequence[ExportedRun], target: str) -> None:
    writer_class = TRACKER_WRITERS[kind]
    writer_class.import_libraries()
    for run in runs:
        points = []
        for row in run.steps:
            values = {name: value for name, value in row.items() if name != "step"}
            points.append(Point(row["step"] + 1, values, time.time()))  # completed steps, as in the live curves
        destination = Path(target, run.name) if kind == "tensorboard" else target
        writer = writer_class(destination, TrackedRun(run.name, uuid.uuid4().hex, run.config))
        writer.write(points)
        writer.close(run.results)


def _export_tables(kind: str, runs: Sequence[ExportedRun], folder: Path, overwrite: bool) -> None:
    """Write a table with one row per run, and one with one row per step."""
    run_rows = []
    step_rows = []
    for run in runs:
        run_rows.append({"run": run.name, **run.config, **run.results})
        step_rows += [{"run": run.name, **row} for row in run.steps]
    tables = {f"runs.{kind}": run_rows, f"steps.{kind}": step_rows}
    encode: Callable[[Sequence[Row]], bytes] = as_csv if kind == "csv" else _as_parquet
    with output_folder(folder, tables, overwrite=overwrite):
        write_files_atomically({folder / name: encode(rows) for name, rows in tables.items()})


def _as_parquet(rows: Sequence[Row]) -> bytes:
    arrow = import_library("pyarrow", "pyarrow")
    parquet = import_library("pyarrow.parquet", "pyarrow")
    columns = dict.fromkeys(key for row in rows for key in row)
    table = arrow.table({column: [row.get(column) for row in rows] for column in columns})
    buffer = arrow.BufferOutputStream()
    parquet.write_table(table, buffer)
    return bytes(buffer.getvalue().to_pybytes())
