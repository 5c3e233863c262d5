"""Timeline of an entire run with its injected faults."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence

from geartrain.core.results.run_result import RunResult
from geartrain.reports.loader import JsonObject, read_step_records
from geartrain.reports.timeline import (
    RunTimeline,
    TimelineInterval,
    TimelineRow,
    rank_names,
    select_ranks_to_display,
    timeline_view,
)
from geartrain.reports.views import FigureView

_MAX_STEP_GAP_SECONDS = 1e-9  # seconds; steps that are closer than this count as back to back
_LEGEND = {"compute": "training", "background": "injected fault"}


def fault_figure(run: RunResult) -> FigureView | None:
    """Return the timeline of a run's injected faults, or None if it had none."""
    faults = run.nodes.events
    if not faults:
        return None
    run_end = max((rank["time"] for rank in run.nodes.ranks), default=0.0)
    steps_by_rank = defaultdict(list)
    for step in read_step_records(run):
        steps_by_rank[step.get("rank")].append(step)
    names = rank_names(run.nodes.ranks)
    rows = [
        TimelineRow(
            names[rank],
            main=list(_training_intervals(steps_by_rank[rank])),
            background=[_fault_interval(fault, run_end) for fault in faults if rank in fault["ranks"]],
        )
        for rank in select_ranks_to_display(run.nodes.ranks)
    ]
    timeline = RunTimeline(0, max(1, round(run_end * 1e9)), rows, "the whole run")
    return FigureView(
        "Injected faults",
        "Thick band: training. Thin band: faults of the node or its link. Hover over an interval for its name.",
        timeline=timeline_view(timeline, _LEGEND),
        width="wide",
    )


def _fault_interval(fault: JsonObject, run_end: float) -> TimelineInterval:
    """Return the interval of a fault. A fault without an end time lasts until the end of the run."""
    end = run_end if fault.get("end") is None else min(float(fault["end"]), run_end)
    return _interval_from_seconds(float(fault["begin"]), end, "background", f"{fault['where']}: {fault['what']}")


def _training_intervals(steps: Sequence[JsonObject]) -> Iterator[TimelineInterval]:
    """Yield one timeline bar for each stretch of training steps that ran without a pause."""
    sequences: list[list[JsonObject]] = []
    for step in sorted(steps, key=lambda step: float(step["begin"])):
        if not sequences or step["begin"] > sequences[-1][-1]["end"] + _MAX_STEP_GAP_SECONDS:
            sequences.append([])
        sequences[-1].append(step)
    for sequence in sequences:
        first = sequence[0]
        last = sequence[-1]
        tooltip = f"step {first['step']}" if first is last else f"steps {first['step']} to {last['step']}"
        yield _interval_from_seconds(first["begin"], last["end"], "compute", tooltip)


def _interval_from_seconds(begin: float, end: float, kind: str, tooltip: str) -> TimelineInterval:
    return TimelineInterval(round(begin * 1e9), max(1, round((end - begin) * 1e9)), kind, tooltip)
