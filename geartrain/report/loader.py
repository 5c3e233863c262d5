"""Load saved runs and comparisons from their folders.

A run folder contains run.json. A comparison folder contains run folders and compare.json, which also lists the runs
that wrote no files. Missing values load as None, so an incomplete run still gets a report. A corrupt run is reported as
failed, and raises an error only if the folder has no valid run.
"""

from __future__ import annotations

import gzip
import hashlib
import io
import math
import zlib
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from geartrain.common.errors import ConfigurationError, TaskError
from geartrain.common.input_files import read_bytes, validate_json
from geartrain.perf.trace.run_files import (
    MAX_RUN_FILE_BYTES,
    RUN_FILE,
    STEPS_FILE,
    TRACE_FILE,
    read_checksummed_json,
)
from geartrain.report.schemas import RunSchema, RunSummarySchema, StepSchema, TraceSchema

COMPARISON_FILE = "compare.json"
VALIDATION_FILE = "validation.json"

JsonObject = Mapping[str, Any]

CORRUPT_RUN_LABEL = "damaged run"
"""Placeholder strategy name for a run whose run.json cannot be read."""

_RERUN_HINT = "remove it, or run that cell again"


@dataclass(frozen=True, slots=True)
class LossPoint:
    """The loss of the global batch at one training step.

    `time` is when the last worker finished the step, in seconds since the first step began. It excludes startup.
    """

    step: int
    time: float
    loss: float


@dataclass(frozen=True, kw_only=True)
class SavedRun:
    """A run loaded from its folder. Times are in seconds, and values that were not recorded are None.

    Attributes:
        strategy: The run's label: its strategy, followed by its learning-rate scale and seed if those were varied.
        seed: The seed, if it was varied.
        subject: Name of the task or workload.
        metric: The task's main metric on held-out data, named `metric_name`.
        step_time: Mean step time, the sum of `compute`, `exposed` (communication) and `wait`.
        codec: Compression and decompression time per step. Included in `compute`.
        communication_time: Time per step during which the worker has data in flight.
        hidden_communication: The part of `communication_time` that overlaps with compute.
        residual_bytes: Size of a worker's error-feedback buffers.
        bytes_sent, messages: Means per worker and step.
        max_bytes_sent: Bytes per step of the rank that sends the most, servers included.
        analytical_step_time: Step time according to the strategy's analytical model.
        time_to_target_std: Standard deviation of `time_to_target`, if this is a mean over seeds.
        curve: The loss at each step.
        consensus_distances: `(step, mean over replicas of ||x_i - mean x||)` for the steps that logged it.
        ranks: Total times and traffic of each rank.
        waits: `(rank, rank it waited for or None, seconds)` triples.
        link_bytes: Total bytes by link name.
        notes: Warnings about corrupt or missing files other than run.json.
        raw_json: The content of run.json.
        folder: The run's folder, or None if it wrote no files.
    """

    strategy: str
    engine: str
    cluster: str
    workers: int
    seed: int | None = None
    subject: str = ""
    batch: float | None = None
    steps: int = 0
    step_time: float | None = None
    compute: float = 0.0
    exposed: float = 0.0
    wait: float = 0.0
    codec: float | None = None
    communication_time: float | None = None
    hidden_communication: float | None = None
    residual_bytes: float | None = None
    bytes_sent: float | None = None
    messages: float | None = None
    max_bytes_sent: float | None = None
    efficiency: float | None = None
    final_loss: float | None = None
    metric: float | None = None
    metric_name: str = "metric"
    time_to_target: float | None = None
    time_to_target_std: float | None = None
    analytical_step_time: float | None = None
    error: str | None = None
    curve: Sequence[LossPoint] = ()
    consensus_distances: Sequence[tuple[float, float]] = ()
    ranks: Sequence[JsonObject] = ()
    waits: Sequence[tuple[int, int | None, float]] = ()
    link_bytes: Mapping[str, float] = field(default_factory=dict)
    notes: Sequence[str] = ()
    raw_json: JsonObject = field(default_factory=dict)
    folder: Path | None = None

    @property
    def label_without_seed(self) -> str:
        """The run's label without its seed."""
        return self.strategy.removesuffix(f", seed {self.seed}")

    @property
    def has_stopping_target(self) -> bool:
        """Whether the run was configured to stop at a target loss or metric."""
        return bool(self.raw_json.get("config", {}).get("targets"))

    @property
    def changes_convergence(self) -> bool:
        """Whether the run's strategy trains to different weights than single-process training would."""
        return bool(self.raw_json.get("config", {}).get("effect", "exact") != "exact")

    @property
    def throughput(self) -> float | None:
        """Throughput in samples per second."""
        return self.batch / self.step_time if self.batch and self.step_time else None

    @property
    def analytical_model_error(self) -> float | None:
        """Relative deviation of the step time from the analytical model: 0.1 means 10% slower."""
        return self.step_time / self.analytical_step_time - 1 if self.step_time and self.analytical_step_time else None

    @property
    def config_key(self) -> tuple[str, str, str, int]:
        return self.strategy, self.engine, self.cluster, self.workers


def read_runs(folders: Sequence[Path]) -> list[SavedRun]:
    """Load all runs under `folders` without duplicates, keeping the order of each comparison.

    Raises:
        TaskError: If a folder contains neither a valid run nor the output of a validation.
    """
    runs_by_folder: dict[Path, SavedRun] = {}
    failed: list[SavedRun] = []
    for folder in folders:
        runs, errors = _read_runs_recursively(folder)
        listed = list(_read_compare_json(folder))
        if errors and not runs:
            raise errors[0]
        if not runs and not listed and not (folder / VALIDATION_FILE).is_file():
            raise TaskError(
                f"there is no run in {str(folder)!r}: neither it nor a folder below holds {RUN_FILE}\n"
                "  give a folder that `geartrain compare --out` or `geartrain reproduce --out` wrote"
            )
        order = {run.config_key: i for i, run in enumerate(listed)}
        # Efficiency depends on other runs, so only compare.json has it.
        efficiency = {run.config_key: run.efficiency for run in listed}
        runs = [replace(run, efficiency=run.efficiency or efficiency.get(run.config_key)) for run in runs]
        for run in sorted(runs, key=lambda run: order.get(run.config_key, len(order))):
            assert run.folder is not None
            runs_by_folder.setdefault(run.folder.resolve(), run)
        loaded_keys = {run.config_key for run in runs}
        failed.extend(run for run in listed if run.config_key not in loaded_keys)
        failed.extend(
            SavedRun(strategy=CORRUPT_RUN_LABEL, engine="", cluster="", workers=0, error=str(error)) for error in errors
        )
    return [*runs_by_folder.values(), *failed]


def corruption_warnings(runs: Sequence[SavedRun]) -> list[str]:
    """Return a message for each corrupt run or file among `runs`."""
    return [run.error for run in runs if run.strategy == CORRUPT_RUN_LABEL and run.error] + [
        note for run in runs for note in run.notes
    ]


def _read_runs_recursively(folder: Path) -> tuple[list[SavedRun], list[TaskError]]:
    """Return the valid runs under `folder`, and the errors of the corrupt ones."""
    runs = []
    errors = []
    for path in sorted(folder.rglob(RUN_FILE)):
        try:
            runs.append(read_run(path.parent))
        except TaskError as error:
            errors.append(error)
    return runs, errors


def read_run(folder: Path) -> SavedRun:
    """Load one run folder. Raises `TaskError` if its run.json is corrupt."""
    try:
        raw = read_checksummed_json(folder / RUN_FILE, "record of a run", RunSchema, require_checksum=False)
    except ConfigurationError as error:
        raise TaskError(f"{error}\n  {_RERUN_HINT}") from error
    summary = raw.get("summary", {})
    config = raw.get("config", {})
    ranks = raw.get("ranks", [])
    rows = list(read_step_records(folder))
    return SavedRun(
        **_parse_run_summary(summary),
        subject=config.get("subject", ""),
        batch=config.get("batch"),
        max_bytes_sent=summary.get("busiest_rank_sends"),
        metric_name=next(iter(summary.get("metrics", ())), "metric"),
        error=summary.get("error") or raw.get("interrupted") or None,
        curve=loss_curve(ranks, rows),
        consensus_distances=_consensus_distance_curve(rows),
        ranks=ranks,
        waits=raw.get("waits", []),
        link_bytes=raw.get("link_bytes", {}),
        notes=list(_check_run_file_integrity(folder, raw.get("files", {}))),
        raw_json=raw,
        folder=folder,
    )


def _check_run_file_integrity(folder: Path, checksums: Mapping[str, str]) -> Iterator[str]:
    """Yield a warning for each data file of a run that does not match its schema or its recorded checksum."""
    parsers: dict[str, Callable[[Path], Iterable[Any]]] = {STEPS_FILE: _parse_steps, TRACE_FILE: _parse_trace}
    for name, parse in parsers.items():
        path = folder / name
        if name not in checksums and not path.exists():
            continue
        try:
            list(parse(path))
            if name in checksums and hashlib.sha256(_read_file(path)).hexdigest() != checksums[name]:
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


def read_trace(run: SavedRun) -> JsonObject | None:
    """Return the run's trace in Chrome trace format, or None if it is missing or corrupt (see `run.notes`)."""
    try:
        return None if run.folder is None else _parse_trace(run.folder / TRACE_FILE)
    except TaskError:
        return None


def _parse_run_summary(summary: JsonObject) -> dict[str, Any]:
    """Parse the `SavedRun` fields that appear both in compare.json and in the summary of run.json."""
    variation = "".join(f", {name} {summary[name]}" for name in ("lr_scale", "seed") if name in summary)
    return {
        "strategy": summary.get("strategy", "run") + variation,
        "seed": summary.get("seed"),
        "engine": summary.get("engine") or "",
        "cluster": summary.get("cluster") or "",
        "workers": summary.get("ranks") or 0,
        "steps": summary.get("steps") or 0,
        "step_time": summary.get("step_time"),
        "compute": summary.get("compute") or 0.0,
        "exposed": summary.get("exposed_communication") or 0.0,
        "wait": summary.get("wait") or 0.0,
        "codec": summary.get("codec"),
        "communication_time": summary.get("communication"),
        "hidden_communication": summary.get("hidden_communication"),
        "residual_bytes": summary.get("residual_memory"),
        "bytes_sent": summary.get("bytes_sent_per_rank"),
        "messages": summary.get("messages_per_rank"),
        "efficiency": summary.get("efficiency"),
        "final_loss": summary.get("final_loss"),
        "metric": summary.get("metric"),
        "time_to_target": summary.get("time_to_target"),
        "analytical_step_time": summary.get("analytical_step_time"),
    }


def _read_compare_json(folder: Path) -> Iterator[SavedRun]:
    """Yield a `SavedRun` for each entry of a comparison's compare.json, in order.

    Each is marked as failed, because the report shows it only if the run's own files are missing.
    """
    path = folder / COMPARISON_FILE
    if not path.is_file():
        return
    for cell in validate_json(list[RunSummarySchema], _read_file(path), repr(str(path)), "list of results", TaskError):
        error = cell.get("error") or "it left no files: it failed at its start, or never ran"
        yield SavedRun(**_parse_run_summary(cell), error=error)


def loss_curve(ranks: Sequence[JsonObject], rows: Sequence[JsonObject]) -> list[LossPoint]:
    """Return the loss at each step, averaged over workers and weighted by their sample counts.

    Like the time to target, its times exclude pauses for evaluation and checkpoints.
    """
    non_workers = {rank.get("rank") for rank in ranks if rank.get("role", "worker") != "worker"}
    sums: dict[int, list[float]] = defaultdict(lambda: [0.0, 0.0, 0.0])
    worker_rows = [row for row in rows if row.get("rank") not in non_workers]
    origin = min((row.get("begin") or 0.0 for row in worker_rows), default=0.0)
    for row in worker_rows:
        loss = row.get("loss")
        step = row.get("step")
        if loss is None or step is None or not math.isfinite(loss):
            continue
        samples = row.get("items", row.get("samples"))
        totals = sums[int(step)]
        totals[0] += loss * (1.0 if samples is None else samples)
        totals[1] += 1.0 if samples is None else samples
        totals[2] = max(totals[2], (row.get("end") or 0.0) - row.get("paused_seconds", 0.0))
    return [LossPoint(step, end - origin, loss / n) for step, (loss, n, end) in sorted(sums.items()) if n > 0]


def _consensus_distance_curve(rows: Sequence[JsonObject]) -> list[tuple[float, float]]:
    """Return the mean distance of the replicas from the average model, for each step that logged it."""
    distances_by_step: dict[float, list[float]] = defaultdict(list)
    for row in rows:
        distance = row.get("consensus_distance")
        step = row.get("step")
        if distance is not None and step is not None:
            distances_by_step[step].append(distance)
    return [(step, sum(distances) / len(distances)) for step, distances in sorted(distances_by_step.items())]


def read_step_records(folder: Path) -> Iterator[JsonObject]:
    """Yield the per-rank step records of a run folder, up to the first invalid line (see `SavedRun.notes`)."""
    with suppress(TaskError):
        yield from _parse_steps(folder / STEPS_FILE)
