"""Implements `geartrain predict`."""

from __future__ import annotations

from collections.abc import Sequence

from geartrain.analysis.predict.predictions import predict_all
from geartrain.analysis.predict.run_spec import RunSpec
from geartrain.analysis.report.result import print_display_items
from geartrain.cli.output import print_json, print_notes, stderr_progress, stdout_console
from geartrain.perf.trace.progress import no_progress

MAX_EXPLAINED_WORKERS = 4096
"""Largest worker count to explain within seconds. That takes dozens of predictions, each linear in the ranks."""


def predict(specs: Sequence[RunSpec], simulated: bool, as_json: bool) -> int:
    """Predict and print all runs, and return the exit code."""
    with stderr_progress(len(specs)) if simulated else no_progress() as progress:
        predictions = predict_all(specs, simulated=simulated, progress=progress)
    if as_json:
        print_json(predictions.as_json())
    else:
        print_display_items(stdout_console(), predictions.display_items())
        print_notes(
            *dict.fromkeys(line for prediction in predictions for line in prediction.spec.compute_model.report())
        )
    return 0 if not predictions.failed and all(prediction.fits for prediction in predictions) else 1
