"""Rank the runs of a comparison by speed, or by the time they take to reach a target loss or metric."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from geartrain.report.charts import PALETTE, StackedTimeBar, stacked_time_chart
from geartrain.report.comparison_figures import step_time_bar
from geartrain.report.loader import SavedRun
from geartrain.report.summary import (
    RunGroup,
    format_time_to_target,
    format_workers,
    group_runs,
    time_per_sample,
)
from geartrain.report.views import FigureView

MAX_RANKING_BARS = 12


def sort_best_first(runs: Sequence[SavedRun]) -> list[SavedRun]:
    """Sort each group of comparable runs from best to worst, and concatenate the groups.

    If any run of a group reached the target, the time to target decides. Otherwise the runs with the most workers come
    first, and among them the fastest.
    """
    return [run for group in group_runs(runs) for run in _sort_comparable_runs(group)]


def best_runs(runs: Sequence[SavedRun]) -> list[SavedRun]:
    """Return the best run for each combination of task, cluster and engine where a winner can be declared."""
    leaders = [_sort_comparable_runs(group)[0] for group in group_runs(runs) if group.has_winner]
    return [run for run in leaders if run.step_time and not run.error]


def ranking_figure(group: RunGroup) -> FigureView:
    """Return a bar chart that ranks runs by the time they took to reach the target loss or metric.

    If none reached it, the chart ranks the runs at the largest world size by step time. Seeds are averaged.
    """
    has_seeds = group.has_multiple_seeds
    group = group.averaged_over_seeds()
    runs = [run for run in _sort_comparable_runs(group) if run in group.completed_runs]
    if group.runs_reaching_target:
        title = "Time to target"
        caption = "Training time until each run reached the target, shortest first."
        bars = [
            _time_to_target_bar(run, is_best=run is runs[0] and not group.runs_tied_on_time_to_target) for run in runs
        ]
        if len({run.workers for run in runs}) == 1:
            bars = [replace(bar, label_suffix="") for bar in bars]
        chart = stacked_time_chart(bars[:MAX_RANKING_BARS], {"time to target": PALETTE[0]})
    else:
        runs = [run for run in runs if run.workers == runs[0].workers]
        title = f"Step time with {format_workers(runs[0].workers)}"
        caption = "Mean step of the slowest worker, fastest run first."
        bars = [step_time_bar(run, is_best=run is runs[0] and len(runs) > 1 and group.has_winner) for run in runs]
        chart = stacked_time_chart(bars[:MAX_RANKING_BARS])
    if has_seeds:
        caption += " Bars are means over the seeds."
    if len(bars) > MAX_RANKING_BARS:
        caption += f" {len(bars) - MAX_RANKING_BARS} more runs are in the table."
    return FigureView(title, caption, chart)


def _sort_comparable_runs(group: RunGroup) -> list[SavedRun]:
    if group.runs_reaching_target:
        return sorted(
            group.runs, key=lambda run: (run.time_to_target is None, run.time_to_target or time_per_sample(run))
        )
    return sorted(group.runs, key=lambda run: (bool(run.error), -run.workers, time_per_sample(run)))


def _time_to_target_bar(run: SavedRun, is_best: bool) -> StackedTimeBar:
    return StackedTimeBar(
        name=run.strategy,
        label_suffix=f", {format_workers(run.workers)}",
        segments=(run.time_to_target or 0.0,),
        note=format_time_to_target(run),
        is_best=is_best,
    )
