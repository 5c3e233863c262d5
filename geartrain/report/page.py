"""Write the HTML report of one or more run folders.

    geartrain report runs/a            writes runs/a/report.html
    geartrain report runs/a runs/b     merges both into report.html

The report is a single file that works offline. Charts are embedded as static SVG; only tooltips and timelines need
JavaScript. The same folders always produce the same bytes.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import zip_longest
from pathlib import Path

from geartrain.common.errors import TaskError
from geartrain.common.output_files import check_output_files, write_files_atomically
from geartrain.perf.trace.run_files import to_jsonable
from geartrain.report.comparison_figures import (
    LineStyles,
    loss_figures,
    scaling_figures,
    step_breakdown_figure,
)
from geartrain.report.fault_timeline import fault_figure
from geartrain.report.loader import SavedRun, corruption_warnings, read_runs
from geartrain.report.prediction_error import SavedValidation, compare_paired_runs, read_validations
from geartrain.report.ranking import ranking_figure
from geartrain.report.rendering import render_template
from geartrain.report.run_figures import (
    link_traffic_figure,
    rank_breakdown_figure,
    rank_wait_heatmap,
    staleness_figure,
    timeline_figure,
)
from geartrain.report.runs_table import build_runs_table
from geartrain.report.summary import format_workers, group_runs, report_title, summarize_runs
from geartrain.report.timeline import max_intervals_per_timeline
from geartrain.report.validation_views import accuracy_view, validation_view
from geartrain.report.views import FigureView

REPORT_FILE = "report.html"


@dataclass(frozen=True)
class RunDetailsView:
    """The summary, notes, figures and configuration that the HTML report shows for one training run."""

    name: str
    summary: str
    notes: Sequence[str]
    figures: Sequence[FigureView]
    config_json: str


def write_report(
    folder: str | Path | Sequence[str | Path],
    target: str | Path | None = None,
    on_warning: Callable[[str], None] = lambda message: None,
    *,
    overwrite: bool = False,
) -> Path:
    """Write an HTML report and return its path.

    Args:
        folder: One folder, or several to merge. Each holds a run, a tree of runs, or the output of a validation.
        target: Output file or folder. Default: report.html in `folder`, or in the working directory if there are
            several folders.
        on_warning: Called with a message for each corrupt run or file.
        overwrite: Replace an existing file. The report.html of a single `folder` is always regenerated.

    Raises:
        TaskError: If a folder holds no run, or the file cannot be written.

    Example:
        >>> path = write_report("runs/a")  # doctest: +SKIP
    """
    folders = [Path(folder)] if isinstance(folder, str | Path) else [Path(name) for name in folder]
    if not folders:
        raise TaskError("no folder to report on; give one that `geartrain compare --out` wrote")
    path = Path(target) if target else (folders[0] / REPORT_FILE if len(folders) == 1 else Path(REPORT_FILE))
    if path.is_dir():
        path = path / REPORT_FILE
    runs = read_runs(folders)
    for message in corruption_warnings(runs):
        on_warning(message)
    html = report_html(runs, read_validations(folders, runs))
    check_output_files([path], overwrite or [path] == [folder / REPORT_FILE for folder in folders])
    write_files_atomically({path: html.encode()})
    return path


def report_html(runs: Sequence[SavedRun], validations: Sequence[SavedValidation] = ()) -> str:
    """Return an HTML report of saved training runs and simulator validations.

    Runs made by `geartrain reproduce` appear only in the section on that validation.
    """
    validated = {folder for validation in validations for folder in validation.run_folders}
    runs = [run for run in runs if run.folder is None or run.folder.resolve() not in validated]
    groups = group_runs(runs)
    styles = LineStyles.from_runs(runs)
    checks = compare_paired_runs(runs)
    rankings = [ranking_figure(group) for group in groups if group.averaged_over_seeds().completed_runs]
    # The first run is expanded, so start with the fastest of the largest.
    on_disk = sorted((run for run in runs if run.folder), key=lambda run: (-run.workers, run.step_time or float("inf")))
    versions = _common_library_versions(on_disk)
    return render_template(
        "report",
        title=report_title(runs) if runs else "Prediction accuracy",
        validations=[validation_view(validation) for validation in validations],
        results=list(zip_longest(summarize_runs(runs), rankings)),
        runs_table=build_runs_table(runs),
        comparisons=[
            [step_breakdown_figure(group), *scaling_figures(group, styles), *loss_figures(group, styles)]
            for group in groups
        ],
        accuracy=accuracy_view(checks, host_load_known=False) if checks else None,
        runs=[
            _run_details(run, max_intervals_per_timeline(len(runs)), include_versions=versions is None)
            for run in on_disk
        ],
        versions=versions,
    )


def _run_details(run: SavedRun, max_intervals: int, include_versions: bool) -> RunDetailsView:
    figures = [
        fault_figure(run),
        timeline_figure(run, max_intervals),
        rank_breakdown_figure(run),
        rank_wait_heatmap(run),
        link_traffic_figure(run),
        staleness_figure(run),
    ]
    # The per-rank traffic is long, and run.json has it.
    estimate = {key: value for key, value in (run.raw_json.get("analytical") or {}).items() if key != "sent"}
    config = {"folder": str(run.folder), "config": run.raw_json.get("config"), "analytical": estimate}
    if include_versions:
        config["versions"] = run.raw_json.get("versions")
    return RunDetailsView(
        name=f"{run.strategy}, {run.cluster}, {run.engine}, {format_workers(run.workers)}",
        summary=str(run.raw_json.get("sentence") or ""),
        notes=run.notes,
        figures=[figure for figure in figures if figure],
        config_json=json.dumps(to_jsonable(config), indent=1, ensure_ascii=False),
    )


def _common_library_versions(runs: Sequence[SavedRun]) -> str | None:
    """Return the library versions as text if all runs used the same ones, else None."""
    versions = [run.raw_json.get("versions") or {} for run in runs]
    if not versions or any(other != versions[0] for other in versions):
        return None
    return ", ".join(f"{name} {version}" for name, version in versions[0].items())
