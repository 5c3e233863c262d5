"""Report sections on prediction accuracy: summary, scatter plot, errors by phase and paired timelines."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from geartrain.perf.trace.table_format import format_table_time
from geartrain.report.charts import PredictedVsMeasuredPoint, predicted_vs_measured_chart
from geartrain.report.prediction_error import (
    PredictedVsMeasured,
    drop_unreliable_measurements,
    least_accurate_prediction,
    median_error,
)
from geartrain.report.run_pairs import STEP_PHASE_LABELS, STEP_TIME_LABEL, paired_timeline
from geartrain.report.timeline import max_intervals_per_timeline, timeline_view
from geartrain.report.views import CellView, FigureView, RowView, TableView

ERROR_TOLERANCE = 0.12
"""Largest relative step time error that counts as accurate."""

MAX_PAIRED_TIMELINES = 12
"""Maximum number of simulated-versus-measured timelines in a report. The least accurate are shown."""


@dataclass(frozen=True)
class AccuracyView:
    """Report content that compares predicted with measured step times.

    Attributes:
        summary: Sentences on the size of the errors.
        figures: The scatter plot and the table of errors by phase.
        timelines: A heading and a paired timeline for each configuration that is shown.
        num_omitted: Number of configurations whose timelines are not shown.
    """

    summary: Sequence[str]
    figures: Sequence[FigureView]
    timelines: Sequence[tuple[str, FigureView]]
    num_omitted: int


@dataclass(frozen=True)
class NoteView:
    """A line below a table. A failure is shown in red."""

    text: str
    is_failure: bool = False


@dataclass(frozen=True, kw_only=True)
class SubsectionView:
    """A table of results with its notes, which are collapsible if they have a heading."""

    title: str
    accuracy: AccuracyView | None
    notes: Sequence[NoteView]
    notes_heading: str | None
    notes_open: bool
    table: TableView
    table_heading: str
    table_open: bool


@dataclass(frozen=True, kw_only=True)
class ExtraSection:
    """A section of the report that a higher package provides, for results of its own.

    Attributes:
        folder: The folder that it was read from.
        run_folders: The resolved folders of the runs that it shows. The rest of the page leaves them out.
    """

    title: str
    summary: str
    subsections: Sequence[SubsectionView]
    folder: Path
    run_folders: frozenset[Path]


def accuracy_view(checks: Sequence[PredictedVsMeasured], host_load_known: bool = True) -> AccuracyView:
    """Return the report content that compares predictions with measurements.

    Args:
        checks: One prediction and measurement per configuration.
        host_load_known: Whether it is known which measurements were limited by the host's CPU.
    """
    paired = [check for check in checks if check.run_pair]
    paired.sort(key=lambda check: (check.untrusted_reason is not None, -abs(check.error())))
    shown = paired[:MAX_PAIRED_TIMELINES]
    return AccuracyView(
        summary=_summarize_errors(checks, host_load_known),
        figures=[_predicted_vs_measured_figure(checks), _phase_error_figure(checks)],
        timelines=[_paired_timeline_figure(check, max_intervals_per_timeline(len(shown))) for check in shown],
        num_omitted=len(paired) - len(shown),
    )


def _summarize_errors(checks: Sequence[PredictedVsMeasured], host_load_known: bool) -> list[str]:
    trusted = drop_unreliable_measurements(checks)
    if not trusted:
        return [f"None of {len(checks)} measurements is trustworthy: the host was the bottleneck, not the network."]
    if host_load_known:
        intro = f"{len(trusted)} of {len(checks)} measurements are trustworthy."
    elif len(trusted) == 1:
        intro = "One configuration ran on two engines."
    else:
        intro = f"{len(trusted)} configurations ran on two engines."
    worst = least_accurate_prediction(trusted, STEP_TIME_LABEL)
    num_within = sum(abs(check.error()) <= ERROR_TOLERANCE for check in trusted)
    phase = max(STEP_PHASE_LABELS[1:], key=lambda phase: median_error(trusted, phase))
    return [
        f"{intro} The median step time error is {median_error(trusted, STEP_TIME_LABEL):.1%} and the largest is "
        f"{worst.error():+.1%} ({worst.name}); {num_within} of {len(trusted)} within {ERROR_TOLERANCE:.0%}.",
        f"The phase with the largest median error is {phase}: {median_error(trusted, phase):.1%} of the step.",
    ]


def _predicted_vs_measured_figure(checks: Sequence[PredictedVsMeasured]) -> FigureView:
    title = "Predicted vs. measured step time"
    points = [
        PredictedVsMeasuredPoint(
            label=f"{check.name}\nerror {check.error():+.1%}\n{check.untrusted_reason or ''}".rstrip(),
            measured=check.measured[STEP_TIME_LABEL],
            predicted=check.predicted[STEP_TIME_LABEL],
            group=check.strategy,
            hollow=check.untrusted_reason is not None,
        )
        for check in checks
        if check.predicted[STEP_TIME_LABEL] > 0 and check.measured[STEP_TIME_LABEL] > 0
    ]
    if not points:
        return FigureView(title, "No configuration has a step time.")
    caption = (
        "Each marker is a configuration. On the line, prediction and measurement agree; the band is "
        f"±{ERROR_TOLERANCE:.0%}. Above the line, the predicted step is too long."
    )
    if any(point.hollow for point in points):
        caption += " Hollow: limited by the host, not the network."
    return FigureView(title, caption, predicted_vs_measured_chart(points, ERROR_TOLERANCE))


def _phase_error_figure(checks: Sequence[PredictedVsMeasured]) -> FigureView:
    """Return a table of the prediction errors in step, compute, communication and wait time.

    Measurements that were distorted by the host's CPU load are listed separately.
    """
    host_bound = [check for check in checks if check.untrusted_reason is not None]
    rows = []
    for suffix, members in (("", drop_unreliable_measurements(checks)), (" (host-bound)", host_bound)):
        if not members:
            continue
        for phase in STEP_PHASE_LABELS:
            worst = least_accurate_prediction(members, phase)
            median = CellView(f"{median_error(members, phase):.1%}", "numeric")
            largest = CellView(f"{worst.error(phase):+.1%}", "numeric")
            rows.append(RowView([CellView(phase + suffix), median, largest, CellView(worst.name, "wrap")]))
    headers = [CellView("phase"), CellView("median", "numeric"), CellView("largest", "numeric"), CellView("largest in")]
    caption = (
        "(Predicted - measured) / measured step time, for the mean step of the slowest worker. The median is of "
        "absolute values. Equal and opposite errors in two phases mean that the time was attributed differently."
    )
    return FigureView("Errors by phase", caption, table=TableView(headers, rows), width="double")


def _paired_timeline_figure(check: PredictedVsMeasured, max_intervals: int) -> tuple[str, FigureView]:
    """Return a heading, and a figure with the predicted timeline above the measured one."""
    assert check.run_pair is not None, "the caller selects the checks that have both runs"
    title = "Predicted and measured, on one time axis"
    heading = (
        f"{check.name}: {format_table_time(check.predicted[STEP_TIME_LABEL])} predicted, "
        f"{format_table_time(check.measured[STEP_TIME_LABEL])} "
        f"measured ({check.run_pair.measured.engine}), {check.error():+.1%}"
    )
    timeline = paired_timeline(check.run_pair, max_intervals)
    if timeline is None:
        return heading, FigureView(title, "One of the two runs has no readable trace.")
    caption = f"{timeline.description.capitalize()}: predicted above, measured below, aligned at the start."
    return heading, FigureView(title, caption, timeline=timeline_view(timeline), width="wide")
