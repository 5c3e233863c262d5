"""Results of runs that are complete already, from their files."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from geartrain.analysis.compare.cell import Result, closed_form
from geartrain.analysis.compare.faults import FAULT_KEYS, Faults
from geartrain.analysis.compare.grid import Cell, Grid
from geartrain.common.errors import GeartrainError
from geartrain.perf.trace.files import RUN, plain, read_sealed
from geartrain.perf.trace.means import MeanStep


def read_result(grid: Grid, cell: Cell) -> Result | None:
    """The result of a cell from its folder; None unless a run of the same configuration came to its end there."""
    if grid.out is None:
        return None
    folder = grid.out / cell.folder
    try:
        run = read_sealed(folder / RUN, "record of a run")
        if run["config"] != plain(grid.config(cell)) or run["summary"]["error"] is not None:
            return None
        return _from_summary(grid, cell, run["summary"], folder)
    except (KeyError, TypeError, ValueError, GeartrainError):
        return None


def _from_summary(grid: Grid, cell: Cell, summary: dict[str, Any], folder: Path) -> Result:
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
    return Result(
        cell=cell,
        engine=grid.engine_name,
        steps=summary["steps"],
        lost={int(worker): how for worker, how in summary.get("lost", {}).items()},
        mean=mean,
        final_loss=summary["final_loss"],
        metrics=summary["metrics"],
        time_to_target=summary["time_to_target"],
        evaluations=[(step, metrics) for step, metrics in summary["evaluations"]],
        faults=Faults(**{key: summary[key] for key in FAULT_KEYS}) if summary["restarts"] is not None else None,
        closed_form=closed_form(grid, cell),
        closed_form_time=summary["analytical_step_time"],
        busiest=summary["busiest_rank_sends"],
        out=str(folder),
        read=True,
        notes=tuple(summary["notes"]),
    )
