"""The HTML page of a plan: its summary, memory breakdown, timeline and alternatives."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING

from rich.table import Table

from geartrain.auto.layout_search.candidate import PlanCandidate
from geartrain.common.number_format import format_duration
from geartrain.common.result import Paragraph
from geartrain.common.units import format_memory
from geartrain.planning import summary
from geartrain.planning.rental_cost import JobEstimate
from geartrain.planning.timeline import step_timeline_figure
from geartrain.reports import charts
from geartrain.reports.rendering import render_template
from geartrain.reports.views import CellView, FigureView, RowView, TableView
from geartrain.simulator.prediction.prediction import describe_memory, memory_by_category

if TYPE_CHECKING:
    import altair as alt

_MAX_CHARTED_LAYOUTS = 6


def render_plan_page(
    headline: str,
    job: JobEstimate,
    compared: Sequence[JobEstimate],
    fields: Sequence[Paragraph],
    files: Mapping[str, str],
) -> str:
    """Return a self-contained HTML document.

    Args:
        headline: The answer, as the terminal prints it.
        job: The chosen plan.
        compared: The plans for all GPU types and counts, including `job`.
        fields: The labeled paragraphs of the summary.
        files: Commands and config files to show, by name.
    """
    best = job.plan.best
    return render_template(
        "planning/plan",
        title=job.plan.request.workload.name,
        headline=headline,
        fields=fields,
        hardware=list(_hardware_figures(compared, job)),
        step=[_memory_figure(best), step_timeline_figure(best)],
        alternatives=list(_runner_up_figures(job)) if job.plan.runners_up else [],
        explanations=summary.explanation_sections(job.plan),
        files=files,
    )


def _hardware_figures(jobs: Sequence[JobEstimate], chosen: JobEstimate) -> Iterator[FigureView]:
    """Yield a chart of cost against time if several jobs have a price, and a table of all jobs."""
    priced = [job for job in jobs if job.cost is not None]
    if len(priced) > 1:
        caption = "The lower left is best. Each point is a number of GPUs."
        yield FigureView("Cost by time", caption, chart=_time_and_cost_chart(priced, chosen))
    table = _table_view(summary.time_and_cost_table(jobs, chosen))
    caption = "The best plan for each, cheapest first. Times leave out periodic evaluations and failures."
    yield FigureView("GPU types and counts", caption, table=table, width="double")


def _time_and_cost_chart(priced: Sequence[JobEstimate], chosen: JobEstimate) -> alt.LayerChart:
    points_by_device: dict[str, list[tuple[float, float]]] = {}
    winners = []
    for job in sorted(priced, key=lambda job: job.plan.best.ranks):
        assert job.cost is not None
        point = (job.seconds / 3600, job.cost)
        request = job.plan.request
        points_by_device.setdefault(request.gpu or request.cluster.name, []).append(point)
        if job is chosen:
            winners.append(point)
    series = []
    for index, (name, points) in enumerate(points_by_device.items()):
        series.append(charts.LineSeries(name=name, points=points, color=index))
    hours = charts.ChartAxis(title="time (hours)", log=True)
    cost = charts.ChartAxis(title="cost (USD)")
    return charts.line_chart(series, hours, cost, winners=winners, winner_label="the plan")


def _memory_figure(best: PlanCandidate) -> FigureView:
    memory = best.analytical.peak_memory
    sizes = memory_by_category(memory) | {"free": max(0, (memory.limit or 0) - memory.required)}
    bars = [(name, size, f"{name}: {format_memory(size)}") for name, size in sizes.items()]
    chart = charts.bar_chart(bars, charts.ChartAxis(title="memory", quantity="memory"))
    return FigureView(
        "Memory at its peak",
        f"On the device that uses the most memory; {describe_memory(best.analytical)}.",
        chart=chart,
    )


def _runner_up_figures(job: JobEstimate) -> Iterator[FigureView]:
    best = job.plan.best
    candidates = (best, *job.plan.runners_up)
    bars = []
    for candidate in candidates[:_MAX_CHARTED_LAYOUTS]:
        step = candidate.analytical
        seconds = candidate.time_per_sample * best.batch
        parts = (step.compute + step.codec, step.exposed_communication, step.wait + step.bubble)
        segments = [part * seconds / step.step_time for part in parts]
        bars.append(
            charts.StackedTimeBar(
                name=candidate.label,
                label_suffix=" (tight)" if step.verdict == "tight" else "",
                segments=segments,
                note=format_duration(seconds),
                is_best=candidate is best,
            )
        )
    caption = f"Time for {best.batch:,} samples. Pipeline bubbles count as wait."
    yield FigureView("Where the time goes", caption, chart=charts.stacked_time_chart(bars))
    table = _table_view(summary.alternatives_table(job))
    yield FigureView("Speed and memory", "The best options found for each.", table=table, width="double")


def _table_view(table: Table) -> TableView:
    """Convert a terminal table whose columns after the first are numbers to an HTML table."""
    headers = [CellView(str(column.header), "numeric" if index else None) for index, column in enumerate(table.columns)]
    rows = zip(*(column.cells for column in table.columns), strict=True)
    return TableView(headers, [RowView([CellView(str(cell), "numeric") for cell in row]) for row in rows])
