"""Implements `geartrain sweep`."""

from __future__ import annotations

from pathlib import Path

from geartrain.analysis.report.result import print_display_items
from geartrain.analysis.sweep.export import as_json
from geartrain.api.sweep import PreparedSweep
from geartrain.cli.output import (
    locked_output_folder,
    print_json,
    print_notes,
    stderr_console,
    stderr_progress,
    stdout_console,
    try_write,
)
from geartrain.perf.trace.progress import no_progress


def sweep(prepared_sweep: PreparedSweep, out: Path | None, json: bool) -> int:
    """Run, print and optionally save the sweep, and return the exit code."""
    with locked_output_folder(out):
        # Without a terminal, progress would be hundreds of uninformative lines.
        with stderr_progress(prepared_sweep.num_points) if stderr_console().is_terminal else no_progress() as progress:
            result = prepared_sweep.run(progress)
        if json:
            print_json(as_json(result.grid))
        else:
            print_display_items(stdout_console(), result.display_items())
        write_ok = out is None or try_write(lambda: print_notes(f"page: {result.save(out) / 'index.html'}"))
        print_notes(*prepared_sweep.base_specs[0].compute_model.report())
    return 0 if write_ok and all(point.winner is not None for point in result.grid.points) else 1
