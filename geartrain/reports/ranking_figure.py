"""Shows a verdict's ranking as a bar chart."""

from __future__ import annotations

from dataclasses import replace

from geartrain.common.number_format import format_workers
from geartrain.reports.charts import PALETTE, StackedTimeBar, stacked_time_chart
from geartrain.reports.comparison_figures import step_time_bar
from geartrain.reports.entries import Entry, describe_time_to_target, format_time_to_target
from geartrain.reports.verdict import Verdict
from geartrain.reports.views import FigureView

MAX_RANKING_BARS = 12


def ranking_figure(verdict: Verdict) -> FigureView | None:
    """Return a bar for each ranked strategy, with a star for the winner. None if nothing was ranked."""
    if not verdict.ranking:
        return None
    by_target = verdict.scope.basis == "time to target"
    entries = [*verdict.ranking[:MAX_RANKING_BARS], *(verdict.tuned if by_target else ())]
    alone = verdict.one_worker
    if alone and (not by_target or alone.statistics("time_to_target")):
        entries.append(alone)
    if by_target:
        title = f"Time to target with {format_workers(verdict.scope.workers)}"
        caption = "Training time until each strategy reached the target."
        bars = [_time_to_target_bar(entry) for entry in entries]
    else:
        title = f"Step time with {format_workers(verdict.scope.workers)}"
        caption = "Mean step of the slowest worker, fastest strategy first."
        bars = [step_time_bar(entry.mean_run()) for entry in entries]
    if verdict.outcome == "winner":
        bars[0] = replace(bars[0], is_best=True)

    if any(len(entry.runs) > 1 for entry in verdict.ranking):
        caption += " Bars are means over the seeds."
    if verdict.tuned and by_target:
        caption += " The strategies are ranked as given, and compared with one worker at their best settings."
    if len(verdict.ranking) > MAX_RANKING_BARS:
        caption += f" {len(verdict.ranking) - MAX_RANKING_BARS} more runs are in the table."
    if alone and alone is not entries[-1]:
        caption += f" One worker: {describe_time_to_target(alone.runs)}."
    if verdict.scope.unranked:
        caption += f" Not ranked: {', '.join(verdict.scope.unranked)}."
    if by_target:
        return FigureView(title, caption, stacked_time_chart(bars, {"time to target": PALETTE[0]}))
    return FigureView(title, caption, stacked_time_chart(bars))


def _time_to_target_bar(entry: Entry) -> StackedTimeBar:
    time = entry.statistics("time_to_target")
    note = format_time_to_target(entry.runs)
    assert time is not None and note is not None, "a ranked entry has reached the target"
    return StackedTimeBar(name=entry.mean_run().setup.label, segments=(time.mean,), note=note)
