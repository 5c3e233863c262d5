"""The tables of all cells, as HTML: what most readers want to know in one, the rest in another, folded."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from geartrain.analysis.report.charts.bars import BEST
from geartrain.analysis.report.charts.svg import breakable, element, text
from geartrain.analysis.report.glossary import COLUMNS
from geartrain.analysis.report.ranking import ranked, winners
from geartrain.analysis.report.reading import Run
from geartrain.analysis.report.words import count_text, workers_text
from geartrain.common.units import format_size
from geartrain.perf.trace.text import time_text

Column = tuple[str, Callable[[Run], str | None]]


def _time(value: float | None) -> str | None:
    return None if value is None else time_text(max(value, 0.0))


def _percent(value: float | None, sign: str = "") -> str | None:
    if value is None:
        return None
    written = f"{value:{sign}.1%}"
    return "0.0%" if float(written[:-1]) == 0 else written


def _plain(value: float | None, form: str = ".4g") -> str | None:
    return None if value is None else f"{value:{form}}"


def _part(value: float, run: Run) -> str | None:
    return None if run.step_time is None else _time(value)


_PLACES: tuple[Column, ...] = (("engine", lambda run: run.engine or None), ("cluster", lambda run: run.cluster or None))


def _columns(runs: Sequence[Run]) -> tuple[list[Column], list[Column]]:
    """Of the first table and of the folded one; both begin with the strategy and where it ran."""
    places = {name: len({value(run) for run in runs}) > 1 for name, value in _PLACES}
    metric = next((run.metric_name for run in runs if run.metric is not None), "metric")
    coding = _CODING if any(run.codec for run in runs) else ()
    varied = [column for column in _PLACES if places[column[0]]]
    shared = [column for column in _PLACES if not places[column[0]]]
    which = [("strategy", lambda run: run.strategy), *varied, ("workers", lambda run: str(run.workers))]
    return [*which, *_TIMES, *_results(metric)], [*which, *coding, *_DETAILS, *shared]


_TIMES: tuple[Column, ...] = (
    ("step time", lambda run: _time(run.step_time)),
    ("compute", lambda run: _part(run.compute, run)),
    ("exposed comm.", lambda run: _part(run.exposed, run)),
    ("wait", lambda run: _part(run.wait, run)),
)
_CODING: tuple[Column, ...] = (
    ("codec", lambda run: _time(run.codec)),
    ("wire", lambda run: _time(run.wire)),
    ("hidden comm.", lambda run: _time(run.hidden)),
    ("residual memory", lambda run: None if run.residual is None else format_size(run.residual)),
)
"""Shown where some run compresses."""


def _results(metric: str) -> tuple[Column, ...]:
    return (
        ("efficiency", lambda run: _percent(run.efficiency)),
        ("sent per worker", lambda run: None if run.bytes_sent is None else format_size(run.bytes_sent)),
        ("final loss", lambda run: _plain(run.final_loss, ".4f")),
        (metric, lambda run: _plain(run.metric, ".4f")),
        ("time to target", lambda run: _time(run.time_to_target)),
    )


_DETAILS: tuple[Column, ...] = (
    ("samples per\u00a0s", lambda run: None if run.throughput is None else count_text(run.throughput)),
    ("messages", lambda run: _plain(run.messages)),
    ("closed form", lambda run: _time(run.closed_form)),
    ("difference", lambda run: _percent(run.deviation, "+")),
)

_OPEN = 12
"""Rows up to which the first table is shown unfolded."""


_ABSENT = {
    "efficiency": "there was no run with one worker",
    "closed form": "none was recorded",
    "final loss": "workloads do not train",
}
"""Why a column without any value is left out; of the others it goes without saying."""


def cells_table(runs: Sequence[Run]) -> str:
    """A row per cell, the best ones first and marked, then all that went wrong."""
    order, best = ranked(runs), winners(runs)
    first, more = _columns(runs)
    table = _table(first, order, best)
    if len(order) > _OPEN:
        table = element("details", element("summary", f"{len(order)} runs, the best first") + table)
    folded = element("summary", "More columns") + _table(more, order, best)
    meanings = element("summary", "What the columns mean") + _meanings([*first, *more])
    return table + failures(runs) + element("details", folded) + element("details", meanings)


def _table(columns: Sequence[Column], runs: Sequence[Run], best: Sequence[Run]) -> str:
    """Columns that no cell fills are left out, with a word why below."""
    classes = [None if name in ("strategy", "engine", "cluster") else "n" for name, _ in columns]
    values = [[value(run) for _, value in columns] for run in runs]
    filled = [any(row[j] is not None for row in values) for j in range(len(columns))]
    head = "".join(
        element("th", text(name), scope="col", cls=classes[j], title=COLUMNS.get(name))
        for j, (name, _) in enumerate(columns)
        if filled[j]
    )
    rows = []
    for run, row in zip(runs, values, strict=True):
        won = any(run is one for one in best)
        cells = [_cell(j, value, classes[j], won) for j, value in enumerate(row) if filled[j]]
        rows.append(element("tr", "".join(cells), cls="failed" if run.error else "best" if won else None))
    table = element("table", element("thead", element("tr", head)) + element("tbody", "".join(rows)))
    words = [
        f"No {name} column: {_ABSENT[name]}."
        for (name, _), there in zip(columns, filled, strict=True)
        if not there and name in _ABSENT
    ]
    absent = element("p", text(" ".join(words)), cls="absent") if words else ""
    return element("div", table, cls="scroll", tabindex=0) + absent


def _cell(j: int, value: str | None, cls: str | None, won: bool) -> str:
    if j == 0:
        return element("th", (BEST if won else "") + breakable(value or ""), scope="row")
    return element("td", text("–" if value is None else value), cls=cls)


def _meanings(columns: Sequence[Column]) -> str:
    names = [name for name in dict(columns) if name in COLUMNS]
    return element("dl", "".join(element("dt", text(name)) + element("dd", text(COLUMNS[name])) for name in names))


def failures(runs: Sequence[Run]) -> str:
    """What went wrong, each mistake once with the cells that it failed."""
    cells: dict[str, list[str]] = {}
    for run in runs:
        if run.error:
            cells.setdefault(run.error, []).append(f"{run.strategy} on {run.cluster}, {workers_text(run.workers)}")
    items = [
        element("li", element("b", text("; ".join(names))) + element("pre", text(error)))
        for error, names in cells.items()
    ]
    return element("ul", "".join(items), cls="errors") if items else ""
