"""Implements `geartrain predict --runs`, which predicts every row of a CSV table of training runs."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from geartrain.cli.output import print_json, print_notes, print_text, stderr_progress, stdout_console
from geartrain.common.units import format_memory, format_time
from geartrain.perf.trace.table_format import build_table, print_table
from geartrain.planning.run_tables.columns import read_run_table
from geartrain.planning.run_tables.predictions import RowPrediction, predict_rows, summarize_assumptions


def predict_run_table(path: Path, as_json: bool) -> int:
    """Predict and print the runs of a CSV file. Return the exit code: 1 if a row cannot be predicted, otherwise 0."""
    rows = read_run_table(path)
    with stderr_progress(len(rows)) as progress:
        predictions = predict_rows(rows, progress)
    if as_json:
        print_json([prediction.as_json() for prediction in predictions])
    else:
        _print_row_predictions(predictions)
    print_notes(*summarize_assumptions(predictions))
    return int(any(prediction.error for prediction in predictions))


def _print_row_predictions(predictions: Sequence[RowPrediction]) -> None:
    rows = [row for row in predictions if row.error is None]
    values = {
        "step time": [format_time(row.step_time) for row in rows],
        "peak memory": [format_memory(row.reserved) for row in rows],
        "fits": ["yes" if row.fits else "no" for row in rows],
    }
    print_text(f"{len(rows)} of {len(predictions)} runs predicted\n", "bold")
    print_table(stdout_console(), build_table({"id": [row.id for row in rows]}, values))
    for row in predictions:
        if row.error is not None:
            print_text(f"{row.id}: {row.error}", "red")
