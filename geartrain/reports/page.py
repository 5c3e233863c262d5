"""Writes the HTML report of one or more run folders.

    geartrain report runs/a            writes runs/a/report.html
    geartrain report runs/a runs/b     merges both into report.html

The report is a single file that works offline. Charts are embedded as static SVG; only tooltips and timelines need
JavaScript. The same folders always produce the same bytes.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path

from geartrain.common.errors import TaskError
from geartrain.common.number_format import format_workers
from geartrain.common.options import Option
from geartrain.common.output_files import (
    check_not_user_files,
    check_output_files,
    wrap_write_errors,
    write_files_atomically,
)
from geartrain.common.storage import is_remote, parse_location, reject_url
from geartrain.common.written_files import ensure_record
from geartrain.core.results.run_result import RunResult
from geartrain.core.trace.run_files import REPORT_FILE, to_jsonable
from geartrain.reports.bandwidth import bandwidth_figures
from geartrain.reports.comparison_figures import LineStyles, consensus_figures, scaling_figures, step_breakdown_figure
from geartrain.reports.entries import group_runs
from geartrain.reports.fault_timeline import fault_figure
from geartrain.reports.learning_curves import learning_curve_figures
from geartrain.reports.loader import read_runs, read_trace
from geartrain.reports.ranking import rank_runs
from geartrain.reports.ranking_figure import ranking_figure
from geartrain.reports.rendering import render_template
from geartrain.reports.run_figures import (
    link_traffic_figure,
    rank_breakdown_figure,
    rank_wait_heatmap,
    staleness_figure,
    timeline_figure,
)
from geartrain.reports.runs_table import build_runs_table, in_verdict_order
from geartrain.reports.timeline import max_intervals_per_timeline
from geartrain.reports.training_page import strategy_metric_figures, training_figures
from geartrain.reports.verdict_text import render_verdict
from geartrain.reports.views import FigureView


@dataclass(frozen=True)
class RunDetailsView:
    """The summary, notes, figures and configuration that the HTML report shows for one training run."""

    name: str
    summary: str
    notes: Sequence[str]
    figures: Sequence[FigureView]
    config_json: str


def write_report(
    folders: str | Path | Sequence[str | Path],
    out: str | Path | None = None,
    *,
    overwrite: bool = False,
    on_damage: Callable[[str], None] = lambda message: None,
) -> Path:
    """Write an HTML page of finished runs, and return its path.

    Args:
        folders: An output folder of `train` or `compare`, a folder above such folders, or several to merge.
        out: The file to write, or a folder for it. Default: report.html in the folder, or in the working directory if
            there are several, or if it is a URL.
        overwrite: Replace an existing file. A single folder's earlier report.html is always replaced.
        on_damage: Called with a message for each damaged file. The page shows the other runs.

    Raises:
        TaskError: If a folder holds no run, or the file cannot be written.

    Example:
        >>> path = write_report("runs/a")  # doctest: +SKIP
    """
    if not isinstance(folders, Iterable) or isinstance(folders, str):
        folders = [folders]
    paths = [parse_location(folder) for folder in folders]
    if not paths:
        raise TaskError("no folder to report on; give the output folder of `train` or `compare`")
    own_page = paths[0] / REPORT_FILE if len(paths) == 1 and not is_remote(paths[0]) else None
    reject_url(out or REPORT_FILE)
    page = Path(out or own_page or REPORT_FILE)
    page_is_named = bool(out) and not page.is_dir()
    if page.is_dir():
        page = page / REPORT_FILE
    if page.suffix not in (".html", ".htm"):
        raise TaskError("{}: give a file that ends in .html, or an existing folder", Option("out", str(page)))

    damage: list[str] = []
    runs = read_runs(paths, damage.append)
    for message in damage:
        on_damage(message)

    html = report_html(runs, damage)
    if page_is_named:
        check_output_files([page], overwrite)
    else:
        # Without a lock, so that a run in progress can be reported on.
        check_not_user_files(page.parent, [page.name])
        check_output_files([page], overwrite or page == own_page)
        with wrap_write_errors(page):
            ensure_record(page.parent)
    write_files_atomically({page: html.encode()})
    return page


def report_html(runs: Sequence[RunResult], damage: Sequence[str] = ()) -> str:
    """Return the HTML report of `runs`.

    Args:
        damage: Messages about files that could not be read.
    """
    verdicts = rank_runs(runs)
    styles = LineStyles.from_runs(runs)
    verdict_views = []
    comparisons = []
    for group, verdict in zip(group_runs(runs), verdicts, strict=True):
        if len(group.runs) == 1 and group.runs[0].setup.command == "train":
            continue  # one training was not meant to be ranked
        verdict_views.append((render_verdict(verdict), ranking_figure(verdict)))
        comparisons.append(
            [
                *learning_curve_figures(verdict.trained_entries, styles, group.title),
                step_breakdown_figure(verdict.trained_entries, group.title),
                *scaling_figures(verdict.entries, styles, group.title),
                *consensus_figures(verdict.entries, styles, group.title),
            ]
        )

    # Tuning takes many runs, whose timelines add nothing to those of the given settings.
    detailed = [run for run in in_verdict_order(runs, verdicts) if not run.setup.is_trial] or runs
    on_disk = [run for run in detailed if run.out]
    max_intervals = max_intervals_per_timeline(len(detailed))
    return render_template(
        "report",
        title=report_title(runs),
        damage=damage,
        verdicts=verdict_views,
        bandwidth_figures=bandwidth_figures(verdicts, styles),
        trainings=[(run, training_figures(run)) for run in runs if run.setup.command == "train"],
        runs_table=build_runs_table(runs, verdicts),
        comparisons=comparisons,
        runs=[_run_details(run, max_intervals) for run in on_disk],
    )


def report_title(runs: Sequence[RunResult]) -> str:
    """Return a title that names the tasks, clusters and engines of `runs`."""
    tasks = _join_distinct([run.setup.task for run in runs]) or "a run"
    clusters = _join_distinct([run.setup.cluster for run in runs]) or "unknown machines"
    engines = _join_distinct([run.setup.engine for run in runs]) or "unknown"
    title = f"{tasks} on {clusters}, {engines} engine"
    if any(run.timing.virtual for run in runs) and "," not in engines:
        title += " (virtual time)"
    return title


def _join_distinct(names: Sequence[str]) -> str:
    return ", ".join(name for name in dict.fromkeys(names) if name)


def _run_name(run: RunResult) -> str:
    return f"{run.setup.label}, {run.setup.cluster}, {run.setup.engine}, {format_workers(run.setup.workers)}"


def _run_details(run: RunResult, max_intervals: int) -> RunDetailsView:
    figures = [
        fault_figure(run),
        timeline_figure(read_trace(run), run.nodes.ranks, max_intervals),
        rank_breakdown_figure(run),
        rank_wait_heatmap(run),
        link_traffic_figure(run),
        staleness_figure(run),
    ]
    if run.setup.command == "compare":  # the section of a training has them already
        figures += strategy_metric_figures(run)
    # The per-rank traffic is long, and run.json has it.
    analytical = {key: value for key, value in (run.timing.analytical or {}).items() if key != "sent"}
    config = {"folder": str(run.out), **dict(run.setup), "analytical": analytical, "versions": run.versions}
    return RunDetailsView(
        name=_run_name(run),
        summary=run.nodes.slowest_rank,
        notes=run.notes,
        figures=[figure for figure in figures if figure],
        config_json=json.dumps(to_jsonable(config), indent=1, ensure_ascii=False),
    )
