"""Finished runs for experiment trackers and data frames: TensorBoard, Weights & Biases, MLflow, CSV and Parquet.

They are read from the folders that `compare --out` writes, so runs of every engine can be sent, also later and from
another machine.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from importlib import import_module
from pathlib import Path
from typing import Any

from geartrain.analysis.report.answer import as_csv
from geartrain.analysis.report.run_loader import SavedRun, read_runs, step_rows
from geartrain.common.errors import ConfigurationError, UnknownName
from geartrain.common.write import make_folder, write_together

Row = dict[str, Any]

_OF_SLOWEST = ("time", "compute", "exposed_communication", "wait")


@dataclass(frozen=True)
class Tracked:
    """A run as trackers want it, in SI units.

    Attributes:
        name: of its folder.
        settings: what decided how it went.
        results: what came of it; what was not measured is left out.
        steps: of each step its number, the loss of the global batch, the seconds since training began, how long the
            slowest worker took for it and with what, and the bytes that a worker sent on average.
    """

    name: str
    settings: Row
    results: dict[str, float]
    steps: Sequence[Row]


def export(folders: str | Path | Sequence[str | Path], to: str) -> list[str]:
    """Send the finished runs of some folders to a tracker, or write them as tables; returns their names.

    Args:
        folders: that `compare` wrote with `out`.
        to: "tensorboard:FOLDER", "wandb:PROJECT", "mlflow:EXPERIMENT", "csv:FOLDER" or "parquet:FOLDER". Trackers
            take their own settings from their environment variables, like WANDB_MODE and MLFLOW_TRACKING_URI.

    Example:
        geartrain.compare(task="digits", workers=2, out="runs")
        geartrain.export("runs", to="tensorboard:logs")

    Raises ConfigurationError where the tracker's library is not installed, TaskError for folders without runs.
    """
    kind, _, target = to.partition(":")
    if kind not in TRACKERS:
        raise UnknownName("tracker", kind, TRACKERS)
    if not target:
        raise ConfigurationError(f"say where to: {kind}:{_TARGETS[kind]}")
    paths = [folders] if isinstance(folders, str | Path) else folders
    runs = [_tracked(run) for run in read_runs([Path(path) for path in paths]) if run.folder is not None]
    if not runs:
        raise ConfigurationError("none of these runs has left files that could be sent")
    TRACKERS[kind](runs, target)
    return [run.name for run in runs]


def _tracked(run: SavedRun) -> Tracked:
    assert run.folder is not None, "it has left files"
    config, summary = run.raw.get("config", {}), run.raw.get("summary", {})
    settings = {
        "strategy": run.strategy,
        "cluster": run.cluster,
        "engine": run.engine,
        "workers": run.workers,
        "subject": run.subject,
        **{name: config[name] for name in ("batch", "seed") if name in config},
    }
    results = {name: float(value) for name, value in summary.items() if _is_number(value) and name != "ranks"}
    return Tracked(run.folder.name, settings, results, list(_steps(run)))


def _steps(run: SavedRun) -> Iterator[Row]:
    assert run.folder is not None, "it has left files"
    services = {rank.get("rank") for rank in run.ranks if rank.get("role", "worker") != "worker"}
    curve = {point.step: point for point in run.curve}
    steps: dict[int, list[Mapping[str, Any]]] = {}
    for row in step_rows(run.folder):
        if row.get("rank") not in services and isinstance(row.get("step"), int):
            steps.setdefault(row["step"], []).append(row)
    for step, rows in sorted(steps.items()):
        slowest = max(rows, key=lambda row: row.get("time") or 0.0)
        told = {f"step_{name}" if name == "time" else name: slowest.get(name) for name in _OF_SLOWEST}
        told["bytes_sent"] = sum(row.get("bytes") or 0 for row in rows) / len(rows)
        if step in curve:
            told.update(loss=curve[step].loss, training_time=curve[step].time)
        yield {"step": step, **{name: value for name, value in told.items() if _is_number(value)}}


def _is_number(value: object) -> bool:
    return isinstance(value, int | float) and not isinstance(value, bool)


# --- where to ---------------------------------------------------------------------------------------------------------


def _tensorboard(runs: Sequence[Tracked], target: str) -> None:
    _library("tensorboard", "tensorboard")
    from torch.utils.tensorboard import SummaryWriter

    for run in runs:
        with SummaryWriter(str(Path(target, run.name))) as writer:
            for row in run.steps:
                for name, value in row.items():
                    if name != "step":
                        writer.add_scalar(name, value, row["step"])
            writer.add_hparams(
                run.settings, {f"result/{name}": value for name, value in run.results.items()}, run_name="."
            )


def _wandb(runs: Sequence[Tracked], target: str) -> None:
    wandb = _library("wandb", "wandb")
    for run in runs:
        with wandb.init(project=target, name=run.name, config=run.settings) as there:
            for row in run.steps:
                there.log({name: value for name, value in row.items() if name != "step"}, step=row["step"])
            there.summary.update(run.results)


def _mlflow(runs: Sequence[Tracked], target: str) -> None:
    mlflow = _library("mlflow", "mlflow")
    mlflow.set_experiment(target)
    for run in runs:
        with mlflow.start_run(run_name=run.name):
            mlflow.log_params(run.settings)
            for row in run.steps:
                mlflow.log_metrics({name: value for name, value in row.items() if name != "step"}, step=row["step"])
            mlflow.log_metrics({f"result/{name}": value for name, value in run.results.items()})


def _csv(runs: Sequence[Tracked], target: str) -> None:
    make_folder(Path(target))
    write_together({Path(target, f"{name}.csv"): as_csv(rows) for name, rows in _tables(runs).items()})


def _parquet(runs: Sequence[Tracked], target: str) -> None:
    arrow, parquet = _library("pyarrow", "pyarrow"), _library("pyarrow.parquet", "pyarrow")
    make_folder(Path(target))
    contents = {}
    for name, rows in _tables(runs).items():
        columns = dict.fromkeys(key for row in rows for key in row)
        table = arrow.table({column: [row.get(column) for row in rows] for column in columns})
        buffer = arrow.BufferOutputStream()
        parquet.write_table(table, buffer)
        contents[Path(target, f"{name}.parquet")] = buffer.getvalue().to_pybytes()
    write_together(contents)


def _tables(runs: Sequence[Tracked]) -> dict[str, list[Row]]:
    """A row for each run, and one for each step of each run."""
    return {
        "runs": [{"run": run.name, **run.settings, **run.results} for run in runs],
        "steps": [{"run": run.name, **row} for run in runs for row in run.steps],
    }


def _library(module: str, package: str) -> Any:
    try:
        return import_module(module)
    except ImportError as error:
        raise ConfigurationError(f"this needs {package}, which is not installed: pip install {package}") from error


TRACKERS: Mapping[str, Callable[[Sequence[Tracked], str], None]] = {
    "csv": _csv,
    "mlflow": _mlflow,
    "parquet": _parquet,
    "tensorboard": _tensorboard,
    "wandb": _wandb,
}

_TARGETS = {
    "csv": "FOLDER",
    "mlflow": "EXPERIMENT",
    "parquet": "FOLDER",
    "tensorboard": "FOLDER",
    "wandb": "PROJECT",
}
