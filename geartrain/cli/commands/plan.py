"""Implements `geartrain plan`."""

from __future__ import annotations

from pathlib import Path

from geartrain.analysis.planner.export import PlanInputNames, as_json
from geartrain.analysis.planner.request import PlanRequest
from geartrain.analysis.report.result import print_display_items
from geartrain.api.plan import run_planner
from geartrain.cli.output import locked_output_folder, print_json, print_notes, stdout_console, try_write


def plan(request: PlanRequest, names: PlanInputNames, out: Path | None, json: bool) -> int:
    """Find, print and optionally save the plan, and return the exit code."""
    with locked_output_folder(out):
        result = run_planner(request, names)
        if json:
            print_json(as_json(result.plan, names))
        else:
            print_display_items(stdout_console(), result.display_items())
        write_ok = out is None or try_write(lambda: print_notes(f"plan: {result.save(out) / 'plan.py'}"))
        print_notes(*request.compute_model.report())
    return 0 if write_ok else 1
