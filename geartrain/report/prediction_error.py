"""Compute prediction errors from a saved validation, or from runs of one configuration on two engines.

error of a phase = (predicted - measured) / measured step time
"""

from __future__ import annotations

import statistics
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from geartrain.common.errors import TaskError
from geartrain.common.input_files import read_bytes, validate_json
from geartrain.perf.trace.run_files import MAX_RUN_FILE_BYTES
from geartrain.report.loader import VALIDATION_FILE, JsonObject, SavedRun
from geartrain.report.run_pairs import STEP_PHASE_LABELS, STEP_TIME_LABEL, RunPair, pair_runs
from geartrain.report.schemas import ValidationSchema
from geartrain.report.summary import format_workers

_PHASE_JSON_KEYS = dict(zip(STEP_PHASE_LABELS, ("step_time", "compute", "exposed_communication", "wait"), strict=True))


@dataclass(frozen=True, kw_only=True)
class PredictedVsMeasured:
    """The predicted and measured times of one configuration.

    Attributes:
        name: Label of the configuration.
        predicted, measured: Seconds per step, by phase.
        untrusted_reason: Why the measurement reflects the host's load more than the network, or None if it is
            trustworthy.
        run_pair: The two runs, if their folders exist.
    """

    name: str
    strategy: str
    predicted: Mapping[str, float]
    measured: Mapping[str, float]
    untrusted_reason: str | None = None
    run_pair: RunPair | None = None

    def error(self, phase: str = STEP_TIME_LABEL) -> float:
        """Return the signed prediction error of `phase` as a fraction of the measured step time."""
        return (self.predicted[phase] - self.measured[phase]) / self.measured[STEP_TIME_LABEL]


@dataclass(frozen=True, kw_only=True)
class SavedValidationSection:
    """One result table saved by `geartrain reproduce`, with its notes and counts of failed accuracy checks."""

    name: str
    title: str
    columns: Sequence[str]
    rows: Sequence[Sequence[Any]]
    notes: Sequence[str]
    missed: int
    known_misses: int = 0
    checks: Sequence[PredictedVsMeasured] = ()

    @property
    def num_failed_checks(self) -> int:
        """The number of failed accuracy checks, including those documented as expected failures."""
        return self.missed + self.known_misses


@dataclass(frozen=True)
class SavedValidation:
    """The output of `geartrain reproduce --out`, loaded from its folder."""

    folder: Path
    missed: int
    sections: Sequence[SavedValidationSection]

    @property
    def run_folders(self) -> set[Path]:
        """The resolved folders of the runs that this validation compares."""
        pairs = (check.run_pair for section in self.sections for check in section.checks if check.run_pair)
        return {run.folder.resolve() for pair in pairs for run in (pair.predicted, pair.measured) if run.folder}


def read_validations(folders: Sequence[Path], runs: Sequence[SavedRun]) -> list[SavedValidation]:
    """Load validation.json from each folder that has one, and link its entries to `runs`.

    Raises:
        TaskError: If a file is malformed or has another format version.
    """
    by_folder = {run.folder.resolve(): run for run in runs if run.folder}
    return [_read_validation(folder, by_folder) for folder in folders if (folder / VALIDATION_FILE).is_file()]


def _read_validation(folder: Path, runs: Mapping[Path, SavedRun]) -> SavedValidation:
    path = folder / VALIDATION_FILE
    text = read_bytes(path, "result of `reproduce`", TaskError, MAX_RUN_FILE_BYTES)
    content = validate_json(ValidationSchema, text, repr(str(path)), "result of `reproduce`", TaskError)
    sections = [
        SavedValidationSection(
            name=name,
            title=section["title"],
            columns=section["columns"],
            rows=section["rows"],
            notes=section["notes"],
            missed=section["missed"],
            known_misses=section.get("known", 0),
            checks=list(_parse_predicted_vs_measured(section["details"].get("cells", ()), folder, runs)),
        )
        for name, section in content["sections"].items()
    ]
    return SavedValidation(folder, content["missed"], sections)


def _parse_predicted_vs_measured(
    entries: Sequence[JsonObject], folder: Path, runs: Mapping[Path, SavedRun]
) -> Iterator[PredictedVsMeasured]:
    """Parse the saved validation cases, skipping those that lack a predicted or a measured time."""
    for entry in entries:
        predicted = entry["simulated"]
        measured = entry["measured"]
        if not predicted or not measured or not measured["step_time"]:
            continue
        name_parts = [
            entry["task"],
            entry["strategy"],
            entry["cluster"],
            format_workers(entry["workers"]),
            entry["grid"],
        ]
        yield PredictedVsMeasured(
            name=", ".join(name_parts),
            strategy=entry["strategy"],
            predicted={phase: predicted[key] for phase, key in _PHASE_JSON_KEYS.items()},
            measured={phase: measured[key] for phase, key in _PHASE_JSON_KEYS.items()},
            untrusted_reason=None if entry["trustworthy"] else str(entry["why_not"] or "not trustworthy"),
            run_pair=_find_simulated_and_measured_runs(entry.get("folders") or {}, folder, runs),
        )


def _find_simulated_and_measured_runs(folders: JsonObject, root: Path, runs: Mapping[Path, SavedRun]) -> RunPair | None:
    matches = [
        runs.get((root / folders[kind]).resolve()) if folders.get(kind) else None for kind in ("simulated", "measured")
    ]
    return RunPair(matches[0], matches[1]) if matches[0] and matches[1] else None


def compare_paired_runs(runs: Sequence[SavedRun]) -> list[PredictedVsMeasured]:
    """Pair simulated and measured runs of the same configuration and return their step time breakdowns.

    Saved runs do not record host load, so no measurement is flagged as unreliable.
    """
    engines = {pair.measured.engine for pair in pair_runs(runs)}
    return [
        PredictedVsMeasured(
            name=pair.name + (f", {pair.measured.engine}" if len(engines) > 1 else ""),
            strategy=pair.measured.strategy,
            predicted={phase: times[0] for phase, times in pair.phase_times().items()},
            measured={phase: times[1] for phase, times in pair.phase_times().items()},
            run_pair=pair,
        )
        for pair in pair_runs(runs)
    ]


def drop_unreliable_measurements(checks: Sequence[PredictedVsMeasured]) -> list[PredictedVsMeasured]:
    """Return the predicted-versus-measured comparisons whose measurement was not distorted by host load."""
    return [check for check in checks if check.untrusted_reason is None]


def median_error(checks: Sequence[PredictedVsMeasured], phase: str) -> float:
    """Return the median absolute error of the predicted time of `phase`, such as compute, relative to step time."""
    return statistics.median(abs(check.error(phase)) for check in checks)


def least_accurate_prediction(checks: Sequence[PredictedVsMeasured], phase: str) -> PredictedVsMeasured:
    """Return the configuration whose predicted time for the step phase `phase` has the largest absolute error."""
    return max(checks, key=lambda check: abs(check.error(phase)))
