"""Shows the verdicts on clusters that differ only in their bandwidth: the time to target, and who wins where."""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import groupby, pairwise
from typing import TYPE_CHECKING, Any

import numpy as np

from geartrain.common.units import format_bandwidth
from geartrain.core.results.run_result import RunResult
from geartrain.reports.charts import ChartAxis, LineSeries, line_chart
from geartrain.reports.comparison_figures import LineStyles
from geartrain.reports.entries import Entry
from geartrain.reports.learning_curves import axis_title
from geartrain.reports.verdict import Verdict
from geartrain.reports.views import FigureView
from geartrain.simulator.cluster.spec import LinkSpec

if TYPE_CHECKING:
    import altair as alt

_DESCRIPTIVE_CLUSTER_FIELDS = ("name", "summary", "source")
_SEGMENTS_PER_INTERVAL = 8


@dataclass(frozen=True)
class BandwidthVerdict:
    """The verdict on a cluster whose links between nodes carry `bandwidth` bytes per second."""

    bandwidth: float
    verdict: Verdict


def bandwidth_sweeps(verdicts: Sequence[Verdict]) -> list[list[BandwidthVerdict]]:
    """Group the verdicts whose runs differ only in the bandwidth between nodes, and sort each group by it.

    A group has at least two bandwidths, and a strategy that reaches the target at one of them.
    """
    groups: dict[str, list[BandwidthVerdict]] = {}
    for verdict in verdicts:
        split = _split_off_bandwidth(verdict.entries[0].runs[0])
        if split is not None:
            bandwidth, rest = split
            groups.setdefault(rest, []).append(BandwidthVerdict(bandwidth, verdict))
    sweeps = []
    for group in groups.values():
        is_reached = any(point.verdict.scope.basis == "time to target" for point in group)
        if is_reached and len({point.bandwidth for point in group}) > 1:
            sweeps.append(sorted(group, key=lambda point: point.bandwidth))
    return sweeps


def _split_off_bandwidth(run: RunResult) -> tuple[float, str] | None:
    """Return the bandwidth between the run's nodes and a key for everything else, or None unless it is one number."""
    try:
        cluster = dict(run.setup.config["cluster"])
        link = dict(cluster["topology"]["link"])
        bandwidth = LinkSpec.model_validate(link).bandwidth
    except (KeyError, TypeError, ValueError):  # the configuration comes from a file
        return None
    del link["bandwidth"]
    cluster["topology"] = {**cluster["topology"], "link": link}
    for name in _DESCRIPTIVE_CLUSTER_FIELDS:
        cluster.pop(name, None)
    rest = [
        run.setup.subject,
        run.setup.engine,
        run.setup.target_loss,
        run.setup.target_metric,
        run.setup.config.get("compute"),
        cluster,
    ]
    return bandwidth, json.dumps(rest, sort_keys=True)


@dataclass(frozen=True)
class Crossover:
    """The bandwidth in bytes per second below which the strategy `below` reaches the target before `above`."""

    below: str
    above: str
    bandwidth: float

    def __str__(self) -> str:
        bandwidth = format_bandwidth(float(f"{8 * self.bandwidth:.2g}") / 8)
        return f"{self.below} beats {self.above} below about {bandwidth} (interpolated)."


def find_crossovers(sweep: Sequence[BandwidthVerdict]) -> Iterator[Crossover]:
    """Yield where a winning strategy loses first place. Times are taken to be linear in 1 / bandwidth."""
    winners = {point.verdict.winner for point in sweep}
    for low, high in pairwise(point for point in sweep if point.verdict.ranking):
        if low.verdict.scope.cut_short or high.verdict.scope.cut_short:  # first place is open there
            continue
        below = low.verdict.scope.ranked[0]
        above = high.verdict.scope.ranked[0]
        leads = []
        for point in (low, high):
            times = {entry.strategy: entry.statistics("time_to_target") for entry in point.verdict.ranking}
            if (first := times.get(below)) and (second := times.get(above)):
                leads.append(second.mean - first.mean)
        if below in winners and len(leads) == 2 and leads[0] > 0:
            share = leads[0] / (leads[0] - leads[1])
            yield Crossover(below, above, 1 / ((1 - share) / low.bandwidth + share / high.bandwidth))


def describe_sweep(sweep: Sequence[BandwidthVerdict]) -> list[str]:
    """Return sentences on who wins at which bandwidth: the crossovers, or else the range in which each winner won."""
    prefix = "As given, " if any(point.verdict.tuned for point in sweep) else ""
    if crossovers := list(find_crossovers(sweep)):
        return [f"{prefix}{crossover}" for crossover in crossovers]
    if not any(point.verdict.winner for point in sweep):
        return []
    clauses = []
    for outcome, points in groupby(sweep, key=_describe_outcome):
        lowest, *higher = (format_bandwidth(point.bandwidth) for point in points)
        span = f"from {lowest} to {higher[-1]}" if higher else f"at {lowest}"
        clauses.append(f"{outcome} {span}")
    return [f"{prefix}{'; '.join(clauses)}."]


def _describe_outcome(point: BandwidthVerdict) -> str:
    if point.verdict.scope.cut_short:
        return "the winner is not known"
    return f"{point.verdict.winner or 'no strategy'} wins"


def bandwidth_chart(sweep: Sequence[BandwidthVerdict], styles: LineStyles) -> alt.LayerChart:
    """Return the time to target against bandwidth, with a ring around each verdict's winner."""
    entries_by_line: dict[tuple[str, int], list[tuple[float, Entry]]] = {}
    winners = []
    for point in sweep:
        for entry in point.verdict.trained_entries:
            entries_by_line.setdefault((entry.strategy, entry.workers), []).append((point.bandwidth, entry))
        if point.verdict.winner is not None:
            time = point.verdict.ranking[0].statistics("time_to_target")
            if time is not None:
                winners.append((point.bandwidth, time.mean))

    series: list[LineSeries] = []
    for entries in entries_by_line.values():
        series += _line_segments(entries, styles)
    # The legend keeps a strategy that has no point, so that its absence is not overlooked.
    drawn = {line.name for line in series if line.points}
    series = [line if line.name in drawn else replace(line, name=f"{line.name} (not reached)") for line in series]

    first = sweep[0].verdict.entries[0].runs[0]
    x = ChartAxis(title=axis_title(first, "bandwidth"), quantity="rate", log=True)
    y = ChartAxis(title="time to target", quantity="time", log=True)
    marks = [(found.bandwidth / 1.08, found.bandwidth * 1.08) for found in find_crossovers(sweep)]
    return line_chart(series, x, y, ringed=winners, winner_changes=marks)


def _line_segments(entries: Sequence[tuple[float, Entry]], styles: LineStyles) -> Iterator[LineSeries]:
    """Yield a strategy's line in pieces, since it must not pass through a bandwidth at which it misses the target."""
    for _, stretch in groupby(entries, key=lambda item: item[1].statistics("time_to_target") is None):
        points = []
        band = []
        for bandwidth, entry in stretch:
            time = entry.statistics("time_to_target")
            if time is None:
                continue
            points.append((bandwidth, time.mean))
            if time.std is not None:
                band.append((bandwidth, time.mean - time.std, time.mean + time.std))
        series = styles.make_series(entries[0][1].runs[0], points)
        yield replace(series, band=_interpolate(band), curve=_interpolate(points))


def _interpolate(rows: Sequence[tuple[float, ...]]) -> list[Any]:
    """Add rows between rows of a bandwidth and times, so that lines cross where `find_crossovers` says they do."""
    dense = list(rows[:1])
    for low, high in pairwise(rows):
        for step in range(1, _SEGMENTS_PER_INTERVAL):
            bandwidth = low[0] * (high[0] / low[0]) ** (step / _SEGMENTS_PER_INTERVAL)
            times = []
            for slow, fast in zip(low[1:], high[1:], strict=True):
                times.append(float(np.interp(1 / bandwidth, (1 / high[0], 1 / low[0]), (fast, slow))))
            dense.append((bandwidth, *times))
        dense.append(high)
    return dense


def bandwidth_figures(verdicts: Sequence[Verdict], styles: LineStyles) -> list[FigureView]:
    """Return the report's figure for each of the `bandwidth_sweeps`."""
    figures = []
    for sweep in bandwidth_sweeps(verdicts):
        caption = " ".join([*describe_sweep(sweep), "A bandwidth without a ring has no winner."])
        if any(len(entry.runs) > 1 for entry in sweep[0].verdict.entries):
            caption += " Mean and standard deviation over seeds."
        figures.append(FigureView("Time to target vs. bandwidth", caption, bandwidth_chart(sweep, styles)))
    return figures
