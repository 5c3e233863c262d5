"""Figures of a single run: timeline, time per rank, waits between ranks, link traffic and gradient staleness."""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Sequence

from geartrain.common.table_format import format_table_time
from geartrain.common.units import format_size
from geartrain.core.results.run_result import RunResult
from geartrain.reports.charts import (
    COLORS,
    PALETTE,
    ChartAxis,
    HeatmapCell,
    StackedTimeBar,
    bar_chart,
    display_unit,
    heatmap_chart,
    histogram_chart,
    stacked_time_chart,
)
from geartrain.reports.loader import JsonObject, read_step_records
from geartrain.reports.timeline import build_timeline, rank_names, select_ranks_to_display, timeline_view
from geartrain.reports.views import FigureView

MAX_PLOTTED_LINKS = 16
"""Maximum number of links in the traffic chart. The busiest ones are shown."""

MAX_WAIT_HEATMAP_CELLS = 500
"""Maximum number of rank pairs in the heatmap of wait times. All pairs of 64 ranks would take megabytes."""

MAX_HISTOGRAM_BINS = 24

_MAX_RANK_BARS = 16


def timeline_figure(trace: JsonObject | None, ranks: Sequence[JsonObject], max_intervals: int) -> FigureView:
    """Return a timeline of the first steps that communicate. The arguments are those of `build_timeline`."""
    if trace is None:
        return FigureView("Timeline", "The folder has no readable trace.")
    timeline = build_timeline(trace, ranks, max_intervals)
    if timeline is None:
        return FigureView("Timeline", "The trace is empty.")
    caption = (
        "Thick band: the rank's main thread. Thin bands below: its data in flight, then its background tasks. "
        "Hover over an interval for its name and size."
    )
    return FigureView(f"Timeline of {timeline.description}", caption, timeline=timeline_view(timeline), width="wide")


def rank_breakdown_figure(run: RunResult) -> FigureView:
    """Return a figure of each rank's total compute, exposed communication and wait time."""
    title = "Time breakdown by rank"
    totals: dict[int, JsonObject] = {row["rank"]: row for row in run.nodes.ranks}
    if not totals:
        return FigureView(title, "The folder has no per-rank times.")
    ranks = select_ranks_to_display(run.nodes.ranks)
    names = rank_names(run.nodes.ranks)
    if len(ranks) > _MAX_RANK_BARS:
        ranks.sort(key=lambda rank: (totals[rank].get("wait") or 0.0, rank))
        middle = len(ranks) // 2
        ranks = sorted({*ranks[:4], *ranks[middle - 2 : middle + 2], *ranks[-4:]})
    phases = ("compute", "exposed_communication", "wait")
    bars = [
        StackedTimeBar(name=names[rank], segments=[max(float(totals[rank].get(phase) or 0.0), 0.0) for phase in phases])
        for rank in ranks
    ]
    caption = "Totals over the run. The other ranks wait for a rank whose bar is mostly compute."
    if len(ranks) < len(totals):
        caption += f" {len(ranks)} of {len(totals)} ranks: those with the shortest, median and longest waits."
    return FigureView(title, caption, stacked_time_chart(bars))


def link_traffic_figure(run: RunResult) -> FigureView:
    """Return a figure of the bytes per step on the busiest links."""
    title = "Bytes per link and step"
    if not any(run.traffic.link_bytes.values()):
        return FigureView(
            title, f"Engine {run.setup.engine or 'unknown'} does not measure single links, or nothing was sent."
        )
    # After resuming with other workers, the log and its byte counts start at a later step.
    first_step = min((row["step"] for row in read_step_records(run)), default=0)
    links = sorted(run.traffic.link_bytes.items(), key=lambda item: -item[1])
    steps = max(run.steps - first_step, 1)
    bars = [
        (name, nbytes / steps, f"{name}\n{format_size(nbytes / steps)} per step, {format_size(nbytes)} in total")
        for name, nbytes in links[:MAX_PLOTTED_LINKS]
    ]
    caption = "A link with much more traffic than the others is the bottleneck."
    if len(links) > MAX_PLOTTED_LINKS:
        caption += f" {len(links) - MAX_PLOTTED_LINKS} more links are not shown; the least busy carried"
        caption += f" {format_size(links[-1][1])} in total."
    return FigureView(title, caption, bar_chart(bars, ChartAxis(title="payload per step", quantity="size")))


def rank_wait_heatmap(run: RunResult) -> FigureView:
    """Return a heatmap of how long each rank waited for each other rank."""
    title = "Wait time between ranks"
    ranks = select_ranks_to_display(run.nodes.ranks) or sorted({rank for rank, _, _ in run.nodes.waits})
    names = rank_names(run.nodes.ranks)
    positions: dict[int | None, int] = {rank: index for index, rank in enumerate(ranks)}
    other_column = len(ranks)
    waits: dict[tuple[int, int], float] = defaultdict(float)
    for rank, peer, seconds in run.nodes.waits:
        if seconds > 0 and rank in positions:
            waits[positions[rank], positions.get(peer, other_column)] += seconds
    if not waits:
        return FigureView(title, "No rank waited for another one.")

    labels = [*(names.get(rank, f"rank {rank}") for rank in ranks), "another rank, a queue or a sleep"]
    longest = max(waits.values())
    cells = []
    for (row, column), seconds in sorted(waits.items(), key=lambda item: -item[1])[:MAX_WAIT_HEATMAP_CELLS]:
        factor, unit = display_unit("time", seconds)
        tooltip = f"{labels[row]} waited {format_table_time(seconds)} for {labels[column]}"
        opacity = round(0.2 + 0.8 * seconds / longest, 2)
        cells.append(HeatmapCell(column, row, f"{seconds / factor:.3g}\n{unit}", tooltip, opacity=opacity))
    rows = [str(rank) for rank in ranks]
    columns = [*rows, "other"] if any(column == other_column for _, column in waits) else rows
    caption = "The row waited for the column; a stronger color is a longer wait. A strong column is a straggler."
    if len(waits) > MAX_WAIT_HEATMAP_CELLS:
        caption += f" The {MAX_WAIT_HEATMAP_CELLS} longest of {len(waits)} waits are shown."
    chart = heatmap_chart(cells, columns=columns, rows=rows, x_title="waited for rank", y_title="rank")
    return FigureView(title, caption, chart)


def staleness_figure(run: RunResult) -> FigureView | None:
    """Return a histogram of gradient staleness, or None if the run logged none.

    A step logs the staleness of applied gradients as `staleness`, and that of discarded ones as `dropped`. Each is a
    number or a list of numbers, counted in weight updates.
    """
    rows = read_step_records(run)
    used = _staleness_values(rows, "staleness")
    dropped = _staleness_values(rows, "dropped")
    if not used and not dropped:
        return None
    bin_width = math.ceil((int(max(used + dropped)) + 1) / MAX_HISTOGRAM_BINS)
    counts = {
        "used": Counter(int(value) // bin_width for value in used),
        "dropped": Counter(int(value) // bin_width for value in dropped),
    }
    mean = sum(used) / max(len(used), 1)
    caption = f"Weight updates between computing a gradient and applying it: mean {mean:.3g} of {len(used):,} gradients"
    caption += f"; {len(dropped):,} more were dropped as too stale." if dropped else "."
    chart = histogram_chart(
        counts, bin_width, {"used": PALETTE[0], "dropped": COLORS["wait"]}, "staleness", "gradients"
    )
    return FigureView("Staleness of gradients", caption + " A long right tail indicates a straggler.", chart)


def _staleness_values(rows: Sequence[JsonObject], key: str) -> list[float]:
    entries = [row.get(key) for row in rows]
    values = [value for entry in entries for value in (entry if isinstance(entry, list) else [entry])]
    return [float(value) for value in values if isinstance(value, int | float) and 0 <= value < 2**53]
