"""Load the results of completed runs from their files."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from geartrain.analysis.compare.cell import CellResult, analytical_cost
from geartrain.analysis.compare.faults import FAULT_KEYS, FaultImpact
from geartrain.analysis.compare.grid import Cell, Grid
from geartrain.common.errors import GeartrainError
from geartrain.perf.trace.files import RUN_FILE, read_checksummed_json, to_jsonable
from geartrain.perf.trace.means import MeanStep


def read_result(grid: Grid, cell: Cell) -> CellResult | None:
    """Load a cell's result, or return None unless a run with the same configuration completed."""
    if grid.out is None:
        return None
    folder = grid.out / cell.folder
    try:
        run = read_checksummed_json(folder / RUN_FILE, "record of a run")
        if run["config"] != to_jsonable(grid.config(cell)) or run["summary"]["error"] is not None:
            return None
        return _from_summary(grid, cell, run["summary"], folder)
    except (KeyError, TypeError, ValueError, GeartrainError):
        return None


def _from_summary(grid: Grid, cell: Cell, summary: dict[str, Any], folder: Path) -> CellResult:
    mean = None
    if summary["step_time"] is not None:
        mean = MeanStep(
            steps=summary["counted_steps"],
            step_time=summary["step_time"],
            compute=summary["compute"],
            exposed_communication=summary["exposed_communication"],
            wait=summary["wait"],
            hidden_communication=summary["hidden_communication"],
            bytes_sent=summary["bytes_sent_per_rank"],
            messages=summary["messages_per_rank"],
            codec=summary.get("codec") or 0.0,
            wire=summary.get("communication") or 0.0,
        )
    return CellResult(
        cell=cell,
        engine=grid.engine_name,
        steps=summary["steps"],
        lost={int(worker): reason for worker, reason in summary.get("lost", {}).items()},
        mean=mean,
        final_loss=summary["final_loss"],
        metrics=summary["metrics"],
        time_to_target=summary["time_to_target"],
        evaluations=[(step, metrics) for step, metrics in summary["evaluations"]],
        faults=FaultImpact(**{key: summary[key] for key in FAULT_KEYS}) if summary["restarts"] is not None else None,
        analytical_cost=analytical_cost(grid, cell),
        analytical_step_time=summary["analytical_step_time"],
        max_bytes_sent=summary["busiest_rank_sends"],
        out=str(folder),
        from_cache=True,
        notes=tuple(summary["notes"]),
    )
