"""Extract a window of a few steps from a trace, as one row of intervals per rank."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from geartrain.common.units import format_size
from geartrain.reports.loader import JsonObject
from geartrain.reports.views import TimelineView

MAX_TIMELINE_RANKS = 64
"""Largest world size for which a timeline shows every rank. Beyond it, ranks are sampled by wait time."""

MAX_TIMELINE_STEPS = 3
"""Maximum number of steps in a timeline. The warm-up step is skipped unless it is the only one."""

_RANKS_SHOWN_PER_CATEGORY = 4  # taken from each of: shortest, median and longest waits, and non-workers
_MAX_RANKS_TO_SHOW_BACKGROUND_TASKS = 16
_STEP_NAME_PATTERN = re.compile(r"step (\d+)")
_INTERVAL_KIND_BY_TRACE_THREAD = {"compute": "compute", "wait": "wait", "exposed communication": "exposed"}
_MAX_INTERVALS_PER_PAGE = 32_000
_MAX_INTERVALS_PER_TIMELINE = 8_000  # a screen cannot resolve more
_LEGEND = {
    "compute": "compute",
    "exposed": "exposed communication",
    "wait": "wait",
    "in_flight": "data in flight",
    "background": "background task",
}


@dataclass(frozen=True, slots=True)
class TimelineInterval:
    """An interval of a timeline, in nanoseconds from the start of the window.

    `kind` is "compute", "exposed", "wait", "in_flight", "background", "step" or "span".
    """

    begin: int
    length: int
    kind: str
    tooltip: str


@dataclass(slots=True)
class TimelineRow:
    """The timeline intervals of one rank.

    Attributes:
        name: Name of the rank in tooltips.
        main: Compute, exposed communication and wait. These never overlap.
        in_flight: Communication in flight. These may overlap.
        background: Background tasks. These may overlap.
        steps: Training steps and user-defined spans.
    """

    name: str
    main: list[TimelineInterval] = field(default_factory=list)
    in_flight: list[TimelineInterval] = field(default_factory=list)
    background: list[TimelineInterval] = field(default_factory=list)
    steps: list[TimelineInterval] = field(default_factory=list)

    def intervals_of_kind(self, kind: str) -> list[TimelineInterval]:
        """Return the mutable list that holds this rank's timeline intervals of `kind`, such as "compute"."""
        bands = {"in_flight": self.in_flight, "background": self.background, "step": self.steps, "span": self.steps}
        return bands.get(kind, self.main)


@dataclass(frozen=True, slots=True)
class RunTimeline:
    """A window of a trace. `begin` and `length` are in nanoseconds."""

    begin: int
    length: int
    rows: list[TimelineRow]
    description: str


@dataclass(slots=True)
class _ChromeTraceEvent:
    pid: int
    begin: int
    end: int
    kind: str
    name: str
    args: JsonObject


def select_ranks_to_display(ranks: Sequence[JsonObject]) -> list[int]:
    """Return the ranks to display: all, or in a large run those with the shortest, median and longest waits."""
    numbers = [int(rank.get("rank", i)) for i, rank in enumerate(ranks)]
    if len(numbers) <= MAX_TIMELINE_RANKS:
        return numbers
    by_wait = sorted(zip(numbers, ranks, strict=True), key=lambda pair: (pair[1].get("wait") or 0.0, pair[0]))
    workers = [number for number, rank in by_wait if rank.get("role", "worker") == "worker"]
    non_workers = [number for number, rank in by_wait if rank.get("role", "worker") != "worker"]
    middle = max(0, len(workers) // 2 - _RANKS_SHOWN_PER_CATEGORY // 2)
    selected = [
        *workers[:_RANKS_SHOWN_PER_CATEGORY],
        *workers[middle : middle + _RANKS_SHOWN_PER_CATEGORY],
        *workers[-_RANKS_SHOWN_PER_CATEGORY:],
        *non_workers[-_RANKS_SHOWN_PER_CATEGORY:],
    ]
    return sorted(set(selected))


def rank_names(ranks: Sequence[JsonObject]) -> dict[int, str]:
    """Return a display name for each rank, such as "rank 3" or "rank 4 (server)"."""
    names = {}
    for i, rank in enumerate(ranks):
        role = rank.get("role", "worker")
        number = int(rank.get("rank", i))
        names[number] = f"rank {number}" if role == "worker" else f"rank {number} ({role})"
    return names


def build_timeline(trace: JsonObject, ranks: Sequence[JsonObject], max_intervals: int) -> RunTimeline | None:
    """Return a timeline of the first steps that communicate after the warm-up step, or None if the trace is empty.

    Args:
        trace: The trace in Chrome trace format.
        ranks: The per-rank totals from run.json.
        max_intervals: The window is shortened until it has at most this many intervals.
    """
    selected = select_ranks_to_display(ranks)
    wanted = set(selected) if ranks else None
    events = [event for event in _parse_events(trace) if wanted is None or event.pid in wanted]
    if not any(event.kind not in ("step", "span") for event in events):
        return None
    begin, end, description = _select_time_window(events, max_intervals, _busy_step(trace))
    names = rank_names(ranks)
    order = selected if ranks else sorted({event.pid for event in events})
    show_background = len(order) <= _MAX_RANKS_TO_SHOW_BACKGROUND_TASKS
    rows = {pid: TimelineRow(names.get(pid, f"rank {pid}")) for pid in order}
    for event in events:
        first = max(event.begin, begin)
        last = min(event.end, end)
        if first < last and (event.kind != "background" or show_background):
            interval = TimelineInterval(first - begin, last - first, event.kind, _format_tooltip(event))
            rows[event.pid].intervals_of_kind(event.kind).append(interval)
    description += _describe_ranks(len(ranks), len(order))
    if not show_background and any(event.kind == "background" for event in events):
        description += ", without background tasks"
    return RunTimeline(begin, end - begin, list(rows.values()), description)


def max_intervals_per_timeline(num_timelines: int) -> int:
    """Return the maximum number of intervals for each of `num_timelines` timelines on one page."""
    return min(_MAX_INTERVALS_PER_TIMELINE, _MAX_INTERVALS_PER_PAGE // max(num_timelines, 1))


def timeline_view(timeline: RunTimeline, legend: Mapping[str, str] = _LEGEND) -> TimelineView:
    """Encode a timeline for the page's script. `legend` maps interval kinds to their labels.

    Timelines are not Altair charts, because zooming them would require the Vega runtime in every page.
    """
    tooltips: dict[str, int] = {}
    kinds: dict[str, int] = {}

    def encode(interval: TimelineInterval) -> list[int]:
        kind = kinds.setdefault(interval.kind, len(kinds))
        return [interval.begin, interval.length, kind, tooltips.setdefault(interval.tooltip, len(tooltips))]

    rows = [
        {
            "name": row.name,
            # Shorten "rank 4 (server)" to "server 4" to fit the margin.
            "label": re.sub(r"rank (\d+) \((.{1,7}).*\)", r"\2 \1", row.name),
            "bands": [list(map(encode, band)) for band in (row.main, row.in_flight, row.background, row.steps)],
        }
        for row in timeline.rows
    ]
    labels = {kind: label for kind, label in legend.items() if kind in kinds}
    data = {"length": timeline.length, "rows": rows, "kinds": list(kinds), "labels": labels, "tooltips": list(tooltips)}
    return TimelineView(data, labels)


def _describe_ranks(total: int, shown: int) -> str:
    if shown < total:
        return f" on {shown} of {total} ranks: those with the shortest, median and longest waits"
    return f" on all {total} ranks" if total > 1 else ""


def _parse_events(trace: JsonObject) -> Iterator[_ChromeTraceEvent]:
    threads: dict[tuple[int, int], str] = {}
    raw_events = trace.get("traceEvents") or []
    for event in raw_events:
        if event.get("ph") == "M" and event.get("name") == "thread_name":
            threads[event["pid"], event["tid"]] = str(event.get("args", {}).get("name", ""))
    for event in raw_events:
        if event.get("ph") != "X":
            continue
        thread = threads.get((event["pid"], event["tid"]), "")
        begin = round(event["ts"] * 1000)
        name = str(event.get("name", ""))
        kind = _interval_kind(thread, name)
        if kind == "background":
            name = f"{thread}: {name}"
        yield _ChromeTraceEvent(
            event["pid"], begin, begin + round(event["dur"] * 1000), kind, name, event.get("args") or {}
        )


def _interval_kind(thread: str, name: str) -> str:
    if thread in _INTERVAL_KIND_BY_TRACE_THREAD:
        return _INTERVAL_KIND_BY_TRACE_THREAD[thread]
    if thread.startswith("communication"):
        return "in_flight"
    if thread.startswith(("background task ", "faults")):
        return "background"
    return "step" if _STEP_NAME_PATTERN.fullmatch(name) else "span"


def _busy_step(trace: JsonObject) -> int | None:
    metadata = trace.get("otherData")
    step = metadata.get("busy_step") if isinstance(metadata, dict) else None
    return step if isinstance(step, int) else None


def _select_time_window(
    events: Sequence[_ChromeTraceEvent], max_intervals: int, busy_step: int | None
) -> tuple[int, int, str]:
    """Choose the time range of a trace to display, so that it has at most `max_intervals` events.

    Returns (begin, end, description).
    """
    steps: dict[int, list[_ChromeTraceEvent]] = defaultdict(list)
    for event in events:
        match = _STEP_NAME_PATTERN.fullmatch(event.name) if event.kind == "step" else None
        if match:
            steps[int(match[1])].append(event)
    numbers = sorted(steps)
    if busy_step is not None and busy_step in numbers:  # slower ranks may still be in earlier steps
        numbers = numbers[numbers.index(busy_step) :]
    elif len(numbers) > 1:
        numbers = numbers[1:]
    for count in range(min(MAX_TIMELINE_STEPS, len(numbers)), 0, -1):
        selected = [event for number in numbers[:count] for event in steps[number]]
        begin = min(event.begin for event in selected)
        end = max(event.end for event in selected)
        description = f"step {numbers[0]}" if count == 1 else f"steps {numbers[0]} to {numbers[count - 1]}"
        if _count_events_in_window(events, begin, end) <= max_intervals:
            return begin, end, description
    if not numbers:
        begin = min(e.begin for e in events)
        end = max(e.end for e in events)
        description = "the run"
    fits = _count_events_in_window(events, begin, end) <= max_intervals
    while _count_events_in_window(events, begin, end) > max_intervals and end > begin + 1:
        end = begin + (end - begin) // 2
    return begin, end, description if fits else f"the first part of {description}"


def _count_events_in_window(events: Sequence[_ChromeTraceEvent], begin: int, end: int) -> int:
    return sum(event.begin < end and event.end > begin for event in events)


def _format_tooltip(event: _ChromeTraceEvent) -> str:
    if event.kind == "step":
        loss = event.args.get("loss")
        return event.name + (f", loss {loss:.5g}" if isinstance(loss, int | float) else "")
    if event.kind != "in_flight":
        return event.name
    nbytes = event.args.get("bytes")
    messages = event.args.get("messages")
    tooltip = event.name
    if isinstance(nbytes, int | float) and nbytes > 0:
        tooltip += f"\nsends {format_size(nbytes)} in {messages} message(s)"
    size = event.args.get("size")
    if isinstance(size, int | float) and size > 0:
        tooltip += f"\ntensor of {format_size(size)}"
    if event.args.get("with"):
        return f"{tooltip}\nbetween ranks {event.args['with']}"
    return f"{tooltip}\nbetween {event.args.get('ranks', '?')} ranks"
