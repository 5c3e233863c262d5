"""Chooses the chart that `Comparison.plot` returns."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Literal, get_args

from geartrain.common.errors import ConfigurationError, UnknownNameError
from geartrain.common.options import Option
from geartrain.reports.bandwidth import bandwidth_chart, bandwidth_sweeps
from geartrain.reports.charts import stack_charts
from geartrain.reports.comparison_figures import LineStyles, has_scaling, scaling_chart
from geartrain.reports.entries import Entry
from geartrain.reports.figure import FIGURE_WIDTH_PIXELS, Figure
from geartrain.reports.learning_curves import Progress, Quality, default_quality, learning_curve_chart
from geartrain.reports.verdict import Verdict

if TYPE_CHECKING:
    import altair as alt

Axis = Literal[Progress, "bandwidth", "workers"]

_AXIS_PIXELS = 60
"""Space for the vertical axis. The width of a stacked panel excludes it."""


def comparison_figure(verdicts: Sequence[Verdict], x: Axis | None, y: Quality | None, cluster: str | None) -> Figure:
    """See `Comparison.plot`."""
    if x not in (None, *get_args(Axis)):
        raise UnknownNameError("horizontal axis", str(x), get_args(Axis))
    if y not in (None, *get_args(Quality)):
        raise UnknownNameError("vertical axis", str(y), get_args(Quality))
    entries: list[Entry] = []
    for verdict in verdicts:
        entries += verdict.trained_entries
    styles = LineStyles.from_runs([entry.runs[0] for entry in entries])

    asks_for_curves = y is not None or cluster is not None
    with_scaling = x is None and not asks_for_curves and any(has_scaling(verdict.entries) for verdict in verdicts)
    if x is None:
        x = "time"
        if not asks_for_curves and sum(len(sweep) for sweep in bandwidth_sweeps(verdicts)) == len(verdicts):
            x = "bandwidth"
        elif with_scaling and not any(entry.runs[0].quality.losses for entry in entries):
            x = "workers"
    charts = {}
    if x != "bandwidth" and x != "workers":
        charts = _learning_curve_charts(verdicts, styles, x, y or default_quality(entries), cluster)
    elif asks_for_curves:
        raise ConfigurationError(f'x="{x}" shows no learning curves; leave out y and cluster')
    elif x == "bandwidth":
        charts = _bandwidth_charts(verdicts, styles)
    if with_scaling or x == "workers":
        for verdict in verdicts:
            if (chart := scaling_chart(verdict.entries, styles)) is not None:
                charts[f"Scaling on {verdict.scope.cluster}"] = chart
    if not charts:
        raise ConfigurationError("there is nothing to plot: no run was timed over a whole period")

    if len(charts) == 1:
        (chart,) = charts.values()
        chart.width = FIGURE_WIDTH_PIXELS
        return Figure(chart)
    for chart in charts.values():
        chart.width = FIGURE_WIDTH_PIXELS - _AXIS_PIXELS
    return Figure(stack_charts(charts))


def _learning_curve_charts(
    verdicts: Sequence[Verdict], styles: LineStyles, x: Progress, y: Quality, cluster: str | None
) -> dict[str, alt.LayerChart]:
    clusters = [verdict.scope.cluster for verdict in verdicts]
    if cluster is not None and cluster not in clusters:
        raise UnknownNameError("cluster", cluster, clusters)
    charts = {}
    for verdict in verdicts:
        if cluster in (None, verdict.scope.cluster):
            chart = learning_curve_chart(verdict.trained_entries, styles, x, y)
            if chart is not None:
                charts[verdict.scope.cluster] = chart
    if charts:
        return charts
    if not any(entry.runs[0].quality.losses for entry in verdicts[0].entries):
        raise ConfigurationError("there is nothing to plot: no run has a loss\n  compare a {}", Option("task"))
    raise ConfigurationError(
        "there is nothing to plot: no run recorded {!r} and {!r} during training\n"
        "  give the task eval_data and set {}, or plot 'training_loss'",
        x,
        y,
        Option("evaluate_every"),
    )


def _bandwidth_charts(verdicts: Sequence[Verdict], styles: LineStyles) -> dict[str, alt.LayerChart]:
    charts = {}
    for sweep in bandwidth_sweeps(verdicts):
        title = f"{sweep[0].verdict.scope.cluster} to {sweep[-1].verdict.scope.cluster}"
        charts[title] = bandwidth_chart(sweep, styles)
    if not charts:
        raise ConfigurationError(
            "there is nothing to plot against bandwidth\n"
            "  it needs a {} or {} that a strategy reaches, and clusters that differ only in bandwidth, like {}",
            Option("target_loss"),
            Option("target_metric"),
            Option("cluster", "ethernet-100m,ethernet-1g"),
        )
    return charts
