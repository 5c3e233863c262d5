"""View objects for the macros in `templates/components.html.jinja`. All strings in them are unescaped plain text."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Literal

if TYPE_CHECKING:
    import altair as alt


@dataclass(frozen=True)
class CellView:
    """A cell of an HTML table."""

    text: str
    css_class: str | None = None
    tooltip: str | None = None


@dataclass(frozen=True)
class RowView:
    """A row of an HTML table. Its first cell is the row header."""

    cells: Sequence[CellView]
    css_class: str | None = None


@dataclass(frozen=True)
class TableView:
    """An HTML table that scrolls horizontally on narrow screens."""

    headers: Sequence[CellView]
    rows: Sequence[RowView]
    footnote: str = ""


@dataclass(frozen=True)
class TimelineView:
    """A zoomable timeline: the JSON data that `script.js` draws, and the legend label of each interval kind."""

    data: Mapping[str, Any]
    legend: Mapping[str, str]


@dataclass(frozen=True)
class FigureView:
    """A chart, timeline or table with a title and a caption.

    A figure without any of the three is a placeholder whose caption explains why there is no data.
    """

    title: str
    caption: str
    chart: alt.LayerChart | None = None
    timeline: TimelineView | None = None
    table: TableView | None = None
    width: Literal["single", "double", "wide"] = "single"
