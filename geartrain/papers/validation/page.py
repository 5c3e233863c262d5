"""Reads the output folder of a validation, and turns it into a section of the HTML report."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from geartrain.common.errors import TaskError
from geartrain.common.input_files import read_bytes, validate_json
from geartrain.papers.validation.schemas import ValidationSchema
from geartrain.perf.trace.run_files import MAX_RUN_FILE_BYTES
from geartrain.perf.trace.table_format import format_table_time
from geartrain.report.accuracy import ExtraSection, NoteView, SubsectionView, accuracy_view
from geartrain.report.loader import read_run
from geartrain.report.number_format import format_workers
from geartrain.report.prediction_error import PredictedVsMeasured
from geartrain.report.run_pairs import STEP_PHASE_LABELS, RunPair
from geartrain.report.views import CellView, RowView, TableView

VALIDATION_FILE = "validation.json"

MAX_EXPANDED_NOTES = 24
MAX_EXPANDED_ROWS = 40

_MAX_UNWRAPPED_LENGTH = 24  # characters; longer table cells wrap so that the numbers stay visible
_PHASE_JSON_KEYS = dict(zip(STEP_PHASE_LABELS, ("step_time", "compute", "exposed_communication", "wait"), strict=True))


def validation_sections(folders: Sequence[Path]) -> list[ExtraSection]:
    """Return a report section for each of `folders` that has validation.json.

    Raises:
        TaskError: If a file is malformed or has another format version.
    """
    return [_read_validation(folder) for folder in folders if (folder / VALIDATION_FILE).is_file()]


def _read_validation(folder: Path) -> ExtraSection:
    path = folder / VALIDATION_FILE
    text = read_bytes(path, "result of a validation", TaskError, MAX_RUN_FILE_BYTES)
    content = validate_json(ValidationSchema, text, repr(str(path)), "result of a validation", TaskError)
    subsections = []
    run_folders: set[Path] = set()
    for section in content["sections"].values():
        checks = _read_checks(section["details"].get("cases", ()), folder)
        subsections.append(subsection_view(section, checks))
        for check in checks:
            if check.run_pair:
                runs = (check.run_pair.predicted, check.run_pair.measured)
                run_folders.update(run.out.resolve() for run in runs if run.out)

    missed = content["missed"]
    count = "1 threshold was" if missed == 1 else f"{missed or 'No'} thresholds were"
    known = sum(section["known"] for section in content["sections"].values())
    return ExtraSection(
        title=f"Validation: {folder.name}",
        summary=f"{count} newly missed. {known} are known misses." if known else f"{count} missed.",
        subsections=subsections,
        folder=folder,
        run_folders=frozenset(run_folders),
    )


def _read_checks(cases: Sequence[Mapping[str, Any]], folder: Path) -> list[PredictedVsMeasured]:
    """Convert the saved validation cases, skipping those that lack a predicted or a measured time."""
    checks = []
    for case in cases:
        predicted = case["simulated"]
        measured = case["measured"]
        if not predicted or not measured or not measured["step_time"]:
            continue
        untrusted_reason = None
        if not case["trustworthy"]:
            untrusted_reason = str(case["why_not"] or "not trustworthy")
        name_parts = [case["task"], case["strategy"], case["cluster"], format_workers(case["workers"]), case["grid"]]
        checks.append(
            PredictedVsMeasured(
                name=", ".join(name_parts),
                strategy=case["strategy"],
                predicted={phase: predicted[key] for phase, key in _PHASE_JSON_KEYS.items()},
                measured={phase: measured[key] for phase, key in _PHASE_JSON_KEYS.items()},
                untrusted_reason=untrusted_reason,
                run_pair=_read_run_pair(case["folders"] or {}, folder),
            )
        )
    return checks


def _read_run_pair(folders: Mapping[str, str], root: Path) -> RunPair | None:
    """Return the simulated and the measured run of a case, or None unless both are readable and below `root`."""
    runs = []
    for kind in ("simulated", "measured"):
        if kind in folders and (root / folders[kind]).resolve().is_relative_to(root.resolve()):
            with suppress(TaskError):  # the report names damaged files when it reads all runs
                runs.append(read_run(root / folders[kind]))
    return RunPair(*runs) if len(runs) == 2 else None


def subsection_view(section: Mapping[str, Any], checks: Sequence[PredictedVsMeasured] = ()) -> SubsectionView:
    """Return the view of one result table of validation.json.

    If checks failed unexpectedly, the table is initially expanded; if the table is long, its notes are instead.
    """
    rows = section["rows"]
    notes = section["notes"]
    is_long = len(rows) > MAX_EXPANDED_ROWS
    has_new_misses = section["missed"] > 0
    missed = f"{section['missed'] + section['known']} missed"
    return SubsectionView(
        title=section["title"],
        accuracy=accuracy_view(checks) if checks else None,
        notes=[NoteView(note, is_failure=note.endswith("MISSED")) for note in notes],
        notes_heading=f"{len(notes)} notes, {missed}" if len(notes) > MAX_EXPANDED_NOTES else None,
        notes_open=has_new_misses and is_long,
        table=_table_view(section["columns"], rows),
        table_heading=f"1 row, {missed}" if len(rows) == 1 else f"{len(rows)} rows, {missed}",
        table_open=has_new_misses and not checks and not is_long,
    )


def _table_view(columns: Sequence[str], rows: Sequence[Sequence[Any]]) -> TableView:
    headers = []
    for index, column in enumerate(columns):
        is_numeric = any(_is_number(row[index]) for row in rows)
        name = column.removesuffix("[s]").removesuffix("[%]").strip()
        headers.append(CellView(name, "numeric" if is_numeric else None))
    row_views = []
    for row in rows:
        cells = []
        for value, column, header in zip(row, columns, headers, strict=True):
            text = _format_cell(value, column)
            wrap = "wrap" if len(text) > _MAX_UNWRAPPED_LENGTH else None
            cells.append(CellView(text, header.css_class or wrap))
        row_views.append(RowView(cells, "failed" if _is_failure(row[-1]) else None))
    return TableView(headers, row_views)


def _is_number(value: Any) -> bool:
    return isinstance(value, int | float) and not isinstance(value, bool)


def _is_failure(verdict: Any) -> bool:
    return verdict is False or (isinstance(verdict, str) and verdict.startswith(("missed", "cannot", "failed")))


def _format_cell(value: Any, column: str) -> str:
    if value is None:
        return "–"
    if isinstance(value, bool):
        return "yes" if value else "no"
    if not _is_number(value):
        return str(value)
    if column.endswith("[s]"):
        return format_table_time(value)
    return f"{value:+.1%}" if column.endswith("[%]") else f"{value:.4g}"
