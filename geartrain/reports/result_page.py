"""Renders the tables and paragraphs of a `Result` as HTML."""

from collections.abc import Iterable
from typing import Any

from rich.table import Table

from geartrain.common.result import DisplayItem
from geartrain.reports.rendering import render_template


def html_fragment(parts: Iterable[DisplayItem]) -> str:
    """Render an HTML fragment that inherits the fonts and colors of its page. Footnotes are collapsed."""
    return render_template("result", items=[_template_values(part) for part in parts])


def html_page(title: str, parts: Iterable[DisplayItem]) -> str:
    """Render a complete HTML document."""
    return render_template("result_page", title=title, items=[_template_values(part) for part in parts])


def _template_values(part: DisplayItem) -> dict[str, Any]:
    """Convert a table or paragraph to plain values for the result template."""
    if not isinstance(part, Table):
        return {"style": part.style, "text": part.text, "label": part.label}
    rows = zip(*(map(str, column.cells) for column in part.columns), strict=True)
    return {
        "style": "table",
        "title": str(part.title or ""),
        "headers": [str(column.header) for column in part.columns],
        "alignments": [column.justify for column in part.columns],
        "rows": [(cells, row.end_section) for cells, row in zip(rows, part.rows, strict=True)],
    }
