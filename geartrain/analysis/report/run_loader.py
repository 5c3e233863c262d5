"""Load saved runs and comparisons from their folders.

A run folder contains run.json. A comparison folder contains run folders and compare.json, which also lists the runs
that wrote no files. Missing values load as None, so an incomplete run still gets a report. A corrupt run is reported as
failed, and raises an error only if the folder has no valid run.
"""

from __future__ import annotations

import gzip
import hashlib
import json
import math
import zlib
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from geartrain.analysis.report.file_schemas import RunSchema, TraceSchema
from geartrain.common import read
from geartrain.common.errors import ConfigurationError, TaskError
from geartrain.common.read import parse_json, validate_dataclass
from geartrain.perf.trace.files import (
    CHECKSUM_KEY,
    MAX_RUN_FILE_BYTES,
    RUN_FILE,
    STEPS_FILE,
    TRACE_FILE,
    read_checksummed_json,
)

COMPARISON_FILE, VALIDATION_FILE = "compare.json", "validation.json"

JsonObject = Mapping[str, Any]

CORRUPT_RUN = "damaged run"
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
        subject: Name of the task or workload.
        metric: The task's main metric on held-out data, named `metric_name`.
        step_time: Mean step time, the sum of `compute`, `exposed` (communication) and `wait`.
        codec: Compression and decompression time per step. Included in `compute`.
        in_flight: Time per step during which the worker has data in flight.
        hidden: The part of `in_flight` that overlaps with compute.
        residual_bytes: Size of a worker's error-feedback buffers.
        bytes_sent, messages: Means per worker and step.
        max_bytes_sent: Bytes per step of the rank that sends the most, servers included.
        analytical_step_time: Step time according to the strategy's analytical model.
        curve: The loss at each step.
        consensus: `(step, mean over replicas of ||x_i - mean x||)` for the steps that logged it.
        ranks: Total times and traffic of each rank.
        waits: `(rank, rank it waited for or None, seconds)` triples.
        link_bytes: Total bytes by link name.
        notes: Warnings about corrupt or missing files other than run.json.
        raw: The content of run.json.
        folder: The run's folder, or None if it wrote no files.
    """

    strategy: str
    engine: str
    cluster: str
    workers: int
    subject: str = ""
    batch: float | None = None
    steps: int = 0
    step_time: float | None = None
    compute: float = 0.0
    exposed: float = 0.0
    wait: float = 0.0
    codec: float | None = None
    in_flight: float | None = None
    hidden: float | None = None
    residual_bytes: float | None = None
    bytes_sent: float | None = None
    messages: float | None = None
    max_bytes_sent: float | None = None
    efficiency: float | None = None
    final_loss: float | None = None
    metric: float | None = None
    metric_name: str = "metric"
    time_to_target: float | None = None
    analytical_step_time: float | None = None
    error: str | None = None
    curve: Sequence[LossPoint] = ()
    consensus: Sequence[tuple[float, float]] = ()
    ranks: Sequence[JsonObject] = ()
    waits: Sequence[tuple[int, int | None, float]] = ()
    link_bytes: Mapping[str, float] = field(default_factory=dict)
    notes: Sequence[str] = ()
    raw: JsonObject = field(default_factory=dict)
    folder: Path | None = None

    @property
    def has_target(self) -> bool:
        """Whether the run was configured to stop at a target loss or metric."""
        return bool(self.raw.get("config", {}).get("targets"))

    @property
    def changes_learning(self) -> bool:
        """Whether the run's strategy computes other weights than a single process would."""
        return bool(_as_mapping(self.raw.get("config")).get("effect", "exact") != "exact")

    @property
    def throughput(self) -> float | None:
        """Throughput in samples per second."""
        return self.batch / self.step_time if self.batch and self.step_time else None

    @property
    def analytical_deviation(self) -> float | None:
        """Relative deviation of the step time from the analytical model: 0.1 means 10% slower."""
        return self.step_time / self.analytical_step_time - 1 if self.step_time and self.analytical_step_time else None

    @property
    def key(self) -> tuple[str, str, str, int]:
        return self.strategy, self.engine, self.cluster, self.workers


def read_runs(folders: Sequence[Path]) -> list[SavedRun]:
    """Load all runs under `folders` without duplicates, keeping the order of each comparison.

    Raises:
        TaskError: If a folder contains neither a valid run nor the output of a validation.
    """
    runs_by_folder: dict[Path, SavedRun] = {}
    failed: list[SavedRun] = []
    for folder in folders:
        runs, errors = _read_tree(folder)
        listed = list(_read_comparison_index(folder))
        if errors and not runs:
            raise errors[0]
        if not runs and not listed and not (folder / VALIDATION_FILE).is_file():
            raise TaskError(
                f"there is no run in {str(folder)!r}: neither it nor a folder below holds {RUN_FILE}\n"
                "  give a folder that `geartrain compare --out` or `geartrain validate --out` wrote"
            )
        order = {run.key: i for i, run in enumerate(listed)}
        # Efficiency depends on other runs, so only compare.json has it.
        efficiency = {run.key: run.efficiency for run in listed}
        runs = [replace(run, efficiency=run.efficiency or efficiency.get(run.key)) for run in runs]
        for run in sorted(runs, key=lambda run: order.get(run.key, len(order))):
            assert run.folder is not None
            runs_by_folder.setdefault(run.folder.resolve(), run)
        loaded_keys = {run.key for run in runs}
        failed.extend(run for run in listed if run.key not in loaded_keys)
        failed.extend(
            SavedRun(strategy=CORRUPT_RUN, engine="", cluster="", workers=0, error=str(error)) for error in errors
        )
    return [*runs_by_folder.values(), *failed]


def corruption_warnings(runs: Sequence[SavedRun]) -> list[str]:
    """Return a message for each corrupt run or file among `runs`."""
    return [run.error for run in runs if run.strategy == CORRUPT_RUN and run.error] + [
        note for run in runs for note in run.notes
    ]


def _read_tree(folder: Path) -> tuple[list[SavedRun], list[TaskError]]:
    """Return the valid runs under `folder`, and the errors of the corrupt ones."""
    runs, errors = [], []
    for path in sorted(folder.rglob(RUN_FILE)):
        try:
            runs.append(read_run(path.parent))
        except TaskError as error:
            errors.append(error)
    return runs, errors


def read_run(folder: Path) -> SavedRun:
    """Load one run folder. Raises `TaskError` if its run.json is corrupt."""
    raw = _read_run_file(folder / RUN_FILE)
    summary, config = _as_mapping(raw.get("summary")), _as_mapping(raw.get("config"))
    estimate = _as_mapping(raw.get("analytical"))
    ranks = [_as_mapping(rank) for rank in _as_list(raw.get("ranks"))]
    rows = list(step_rows(folder))
    metrics = _as_mapping(summary.get("metrics"))
    return SavedRun(
        **_summary_fields(summary),
        subject=str(config.get("subject") or ""),
        batch=_as_non_negative(config.get("batch")),
        max_bytes_sent=_as_non_negative(summary.get("busiest_rank_sends")),
        metric_name=str(next(iter(metrics), "metric")),
        error=_as_text(summary.get("error")) or _as_text(raw.get("interrupted")),
        curve=loss_curve(ranks, rows),
        consensus=_consensus_curve(rows),
        ranks=ranks,
        waits=[
            (int(rank), None if other is None else int(other), float(seconds))
            for rank, other, seconds in _as_list(raw.get("waits"))
        ],
        link_bytes={str(name): float(nbytes) for name, nbytes in _as_mapping(raw.get("link_bytes")).items()},
        notes=_check_files(folder, _as_mapping(raw.get("files"))),
        raw={**raw, "analytical": estimate},
        folder=folder,
    )


def _check_files(folder: Path, checksums: JsonObject) -> list[str]:
    """Return a warning for each file that does not match its recorded checksum."""
    changed = [name for name in checksums if not _matches_checksum(folder / name, checksums[name])]
    return [f"{str(folder / name)!r} is damaged, cut off or gone: what is drawn of it ends early" for name in changed]


def _matches_checksum(path: Path, checksum: object) -> bool:
    try:
        return hashlib.sha256(path.read_bytes()).hexdigest() == checksum
    except OSError:
        return False


def read_trace(run: SavedRun) -> JsonObject | None:
    """Return the run's trace in Chrome trace format, or None if it is missing or corrupt."""
    if run.folder is None:
        return None
    try:
        text = gzip.decompress((run.folder / TRACE_FILE).read_bytes()).decode()
        trace = _as_mapping(parse_json(text, TRACE_FILE, "trace of a run", TaskError))
        validate_dataclass(TraceSchema, trace, TRACE_FILE, "trace of a run", TaskError)
    except (OSError, EOFError, ValueError, zlib.error, TaskError):
        return None
    return trace


def _summary_fields(summary: JsonObject) -> dict[str, Any]:
    """Parse the `SavedRun` fields that appear both in compare.json and in the summary of run.json."""
    variation = "".join(f", {name} {summary[name]}" for name in ("lr_scale", "seed") if name in summary)
    return {
        "strategy": str(summary.get("strategy") or "run") + variation,
        "engine": str(summary.get("engine") or ""),
        "cluster": str(summary.get("cluster") or ""),
        "workers": int(_as_non_negative(summary.get("ranks")) or 0),
        "steps": int(_as_non_negative(summary.get("steps")) or 0),
        "step_time": _as_non_negative(summary.get("step_time")),
        "compute": _as_non_negative(summary.get("compute")) or 0.0,
        "exposed": _as_non_negative(summary.get("exposed_communication")) or 0.0,
        "wait": _as_non_negative(summary.get("wait")) or 0.0,
        "codec": _as_non_negative(summary.get("codec")),
        "in_flight": _as_non_negative(summary.get("communication")),
        "hidden": _as_non_negative(summary.get("hidden_communication")),
        "residual_bytes": _as_non_negative(summary.get("residual_memory")),
        "bytes_sent": _as_non_negative(summary.get("bytes_sent_per_rank")),
        "messages": _as_non_negative(summary.get("messages_per_rank")),
        "efficiency": _as_non_negative(summary.get("efficiency")),
        "final_loss": _as_finite(summary.get("final_loss")),
        "metric": _as_finite(summary.get("metric")),
        "time_to_target": _as_non_negative(summary.get("time_to_target")),
        "analytical_step_time": _as_non_negative(summary.get("analytical_step_time")),
    }


def _read_comparison_index(folder: Path) -> Iterator[SavedRun]:
    """Yield a failed placeholder for each run that compare.json lists, in order."""
    path = folder / COMPARISON_FILE
    if not path.is_file():
        return
    content = read_json(path)
    cells = content.get("cells") if isinstance(content, Mapping) else content
    for cell in map(_as_mapping, _as_list(cells)):
        error = _as_text(cell.get("error")) or "it left no files: it failed at its start, or never ran"
        yield SavedRun(**_summary_fields(cell), error=error)


def loss_curve(ranks: Sequence[JsonObject], rows: Sequence[JsonObject]) -> list[LossPoint]:
    """Return the loss at each step, averaged over workers and weighted by their sample counts."""
    non_workers = {rank.get("rank") for rank in ranks if rank.get("role", "worker") != "worker"}
    sums: dict[int, list[float]] = defaultdict(lambda: [0.0, 0.0, 0.0])
    worker_rows = [row for row in rows if row.get("rank") not in non_workers]
    origin = min((_as_finite(row.get("begin")) or 0.0 for row in worker_rows), default=0.0)
    for row in worker_rows:
        loss, step = _as_finite(row.get("loss")), _as_finite(row.get("step"))
        if loss is None or step is None:
            continue
        samples = _as_finite(row.get("items", row.get("samples")))
        totals = sums[int(step)]
        totals[0] += loss * (1.0 if samples is None else samples)
        totals[1] += 1.0 if samples is None else samples
        totals[2] = max(totals[2], _as_finite(row.get("end")) or 0.0)
    return [LossPoint(step, end - origin, loss / n) for step, (loss, n, end) in sorted(sums.items()) if n > 0]


def _consensus_curve(rows: Sequence[JsonObject]) -> list[tuple[float, float]]:
    """Return the mean distance of the replicas from the average model, for each step that logged it."""
    distances_by_step: dict[float, list[float]] = defaultdict(list)
    for row in rows:
        distance, step = _as_finite(row.get("consensus_distance")), _as_finite(row.get("step"))
        if distance is not None and step is not None:
            distances_by_step[step].append(distance)
    return [(step, sum(distances) / len(distances)) for step, distances in sorted(distances_by_step.items())]


def step_rows(folder: Path) -> Iterator[JsonObject]:
    """Yield the per-rank step records of a run folder, stopping at the first truncated line."""
    try:
        with (folder / STEPS_FILE).open(encoding="utf-8") as file:
            for line in file:
                yield _as_mapping(json.loads(line))
    except (OSError, ValueError):
        return


def _read_run_file(path: Path) -> JsonObject:
    content = read_json(path)
    if not isinstance(content, Mapping):
        raise TaskError(f"{str(path)!r} is not a geartrain run: expected an object, found {type(content).__name__}")
    if CHECKSUM_KEY in content:
        try:
            return read_checksummed_json(path, "record of a run")
        except ConfigurationError as error:
            raise TaskError(f"{error}\n  {_RERUN_HINT}") from error
    try:
        validate_dataclass(RunSchema, content, repr(str(path)), "run of geartrain", TaskError)
    except TaskError as error:
        raise TaskError(f"{error}\n  {_RERUN_HINT}") from error
    return content


def read_json(path: Path) -> Any:
    """Parse a JSON file of a run. Raises `TaskError` if it cannot be read."""
    try:
        return read.read_json(path, "file of a run", TaskError, max_bytes=MAX_RUN_FILE_BYTES)
    except TaskError as error:
        raise TaskError(f"{error}\n  {_RERUN_HINT}") from error


def _as_mapping(value: Any) -> JsonObject:
    return value if isinstance(value, Mapping) else {}


def _as_list(value: Any) -> Sequence[Any]:
    return value if isinstance(value, list | tuple) else ()


def _as_text(value: Any) -> str | None:
    return str(value) if value else None


def _as_finite(value: Any) -> float | None:
    if isinstance(value, bool) or not isinstance(value, int | float) or not math.isfinite(value):
        return None
    return value


def _as_non_negative(value: Any) -> float | None:
    """Return `value` if it is a number between 0 and 1e30, else None."""
    number = _as_finite(value)
    return None if number is None or not 0 <= number <= 1e30 else number
