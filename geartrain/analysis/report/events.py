"""What planned events did to a run: all of it on one time axis, with the work that was lost and the restarts."""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Any

from geartrain.analysis.report.charts.bars import kinds_key
from geartrain.analysis.report.charts.drawing import draw
from geartrain.analysis.report.charts.svg import element, text
from geartrain.analysis.report.reading import Object, Run
from geartrain.analysis.report.timeline import Item, Row, Timeline, rank_names, shown_ranks
from geartrain.common.units import format_time
from geartrain.perf.trace.files import STEPS

TITLE = "What happened when"

_MOST_WORDS = 12
"""Restarts that are told below the figure."""

_JOINT = 1e-9  # seconds between two steps that follow each other


def run_events(run: Run) -> str:
    """The figure of a run; nothing for one in which nothing happened to machines."""
    events, restarts = _objects(run, "events"), _objects(run, "restarts")
    if not events and not restarts:
        return ""
    end = max((float(rank.get("time") or 0.0) for rank in run.ranks), default=0.0)
    steps, names = _steps(run), rank_names(run.ranks)
    rows = []
    for number in shown_ranks(run.ranks):
        row = Row(names.get(number, f"rank {number}"))
        row.main += [_item(a, b, "compute", tip) for a, b, tip in _trained(steps[number])]
        row.main += [_item(a, b, "wait", tip) for a, b, tip in _interrupted(restarts)]
        row.lanes += [
            _item(float(one["begin"]), min(_end(one), end), "lane", f"{one['where']}: {one['what']}")
            for one in events
            if number in one.get("ranks", ())
        ]
        rows.append(row)
    line = Timeline(0, max(1, round(end * 1e9)), rows, "the whole run")
    how = (
        "The thick band is training, dotted where it stood still or was lost; the thin one below it is what happened "
        "to the machine or its wire. Point at a piece for its name."
    )
    body = draw(line, TITLE) + kinds_key(thin=[("lane", "planned events")] if events else []) + _told(restarts)
    return element("figure", element("h3", text(TITLE)) + body + element("figcaption", text(how)), cls="wide")


def _objects(run: Run, name: str) -> Sequence[Object]:
    found = run.raw.get(name)
    return [one for one in found if isinstance(one, dict)] if isinstance(found, list) else []


def _end(event: Object) -> float:
    """Events without an end last for good."""
    return float("inf") if event.get("end") is None else float(event["end"])


def _steps(run: Run) -> dict[int, list[Object]]:
    found: dict[int, list[Object]] = defaultdict(list)
    if run.folder is not None:
        with suppress(OSError, ValueError), open(run.folder / STEPS, encoding="utf-8") as lines:
            for line in lines:
                row: Any = json.loads(line)
                found[row["rank"]].append(row)
    return found


def _trained(steps: Sequence[Object]) -> Iterator[tuple[float, float, str]]:
    """Steps that follow each other without a pause, as one piece."""
    piece: list[Object] = []
    for step in [*sorted(steps, key=lambda step: float(step["begin"])), None]:
        if piece and (step is None or step["begin"] > piece[-1]["end"] + _JOINT):
            first, last = piece[0]["step"], piece[-1]["step"]
            yield piece[0]["begin"], piece[-1]["end"], f"steps {first} to {last}" if first != last else f"step {first}"
            piece = []
        if step is not None:
            piece.append(step)


def _interrupted(restarts: Sequence[Object]) -> Iterator[tuple[float, float, str]]:
    for one in restarts:
        if one["lost_work"] > 0:
            yield one["time"] - one["lost_work"], one["time"], f"lost work: {one['why']}"
        if one["resumed"] > one["time"]:
            yield one["time"], one["resumed"], f"restart: {one['why']}"


def _item(begin: float, end: float, kind: str, tip: str) -> Item:
    return Item(round(begin * 1e9), max(1, round((end - begin) * 1e9)), kind, tip)


def _told(restarts: Sequence[Object]) -> str:
    """The restarts in words."""
    lines = [
        f"{format_time(one['time'])}: {one['why']}; {one['workers']} worker(s) went on with step {one['step']} after "
        f"{format_time(one['resumed'] - one['time'])}"
        + (f", {format_time(one['lost_work'])} of training were lost" if one["lost_work"] > 0 else "")
        for one in restarts[:_MOST_WORDS]
    ]
    if len(restarts) > _MOST_WORDS:
        lines.append(f"and {len(restarts) - _MOST_WORDS} more restarts")
    return element("ul", "".join(element("li", text(line)) for line in lines), cls="how") if lines else ""
