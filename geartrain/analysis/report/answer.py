"""`Answer`: what a result can do for its reader: print, show itself in a notebook, become a data frame, be written."""

from __future__ import annotations

import csv
import io
from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from rich.console import Console
from rich.table import Table

from geartrain.analysis.report.charts.svg import element, text
from geartrain.analysis.report.document import document
from geartrain.common.errors import ConfigurationError, TaskError
from geartrain.common.flag_names import as_arguments
from geartrain.common.write import make_folder, write_together
from geartrain.perf.trace.text import print_whole

if TYPE_CHECKING:
    import pandas


@dataclass(frozen=True)
class Line:
    """A sentence beside the tables of a result.

    Attributes:
        text: may have several lines.
        style: "" for what answers the question, "bold" for headings, "red" for what failed, "yellow" for warnings,
            "dim" for what explains the table, "code" for programs and files.
    """

    text: str
    style: str = ""


Part = Table | Line


class Answer(ABC):
    """The answer to a question, as a value.

    `print(answer)` gives the text that the command line prints. Numbers are in SI units: seconds, bytes, joules.
    """

    @abstractmethod
    def parts(self) -> Iterator[Part]:
        """Tables and sentences, in the order in which they are read."""

    @abstractmethod
    def records(self) -> list[dict[str, Any]]:
        """One dictionary of plain values for each row of the table."""

    @abstractmethod
    def files(self) -> Mapping[str, bytes]:
        """Name -> content of what `save` writes."""

    @abstractmethod
    def page(self) -> str:
        """A whole HTML document that needs no network."""

    def __repr__(self) -> str:
        return as_text(self.parts())

    def _repr_html_(self) -> str:
        """What Jupyter shows."""
        return as_html(self.parts())

    def to_pandas(self) -> pandas.DataFrame:
        """The records as a data frame; ConfigurationError where pandas is not installed."""
        try:
            import pandas
        except ImportError as error:
            raise ConfigurationError(
                "to_pandas() needs pandas, which is not installed\n"
                "  install it with `pip install pandas`, or take records(): the same rows as dictionaries"
            ) from error
        return pandas.DataFrame.from_records(self.records())

    def save(self, folder: str | Path) -> Path:
        """Write all numbers as JSON and CSV, and what else there is; returns the folder.

        Args:
            folder: made if there is none; TaskError or OutputError where it cannot be written to.
        """
        path = Path(folder)
        make_folder(path)
        write_together({path / name: content for name, content in self.files().items()})
        return path

    def report(self, file: str | Path = "report.html") -> Path:
        """Write one HTML page to read, print or send; returns where it stands."""
        path = Path(file)
        if path.is_dir():
            raise TaskError(f"report({str(file)!r}): this is a folder; give a file, like {str(path / 'report.html')!r}")
        write_together({path: self.page().encode()})
        return path


def print_parts(console: Console, parts: Iterable[Part]) -> None:
    """Print tables in their own width, and sentences that no terminal cuts."""
    for part in parts:
        if isinstance(part, Table):
            print_whole(console, part)
        else:
            console.print(
                part.text,
                style=None if part.style in ("", "code") else part.style,
                markup=False,
                highlight=False,
                soft_wrap=True,
            )


def as_text(parts: Iterable[Part]) -> str:
    """What `print_parts` prints, without colours."""
    file = io.StringIO()
    print_parts(Console(file=file, width=120, color_system=None, highlight=False), map(_for_python, parts))
    return file.getvalue().rstrip("\n")


def _for_python(part: Part) -> Part:
    """Sentences speak of arguments, not of flags; commands stay as they are."""
    return part if isinstance(part, Table) or part.style == "code" else replace(part, text=as_arguments(part.text))


def as_html(parts: Iterable[Part]) -> str:
    """Tables and paragraphs in the colours and fonts of the page around them; what explains the table is folded."""
    shown, notes = "", ""
    for part in map(_for_python, parts):
        if isinstance(part, Table):
            shown += _table(part)
        elif part.style == "dim":
            notes += _line(part)
        else:
            shown += _line(part)
    folded = element("details", element("summary", "Notes, and what the columns mean") + notes) if notes else ""
    return element("div", shown + folded, cls="geartrain")


def plain_page(title: str, parts: Iterable[Part]) -> str:
    """A document of the parts alone."""
    return document(title, element("h1", text(title)) + element("section", as_html(parts)))


def as_csv(records: Iterable[Mapping[str, Any]]) -> bytes:
    """A line for each record; columns in the order in which they come first."""
    rows = list(records)
    file = io.StringIO()
    writer = csv.DictWriter(file, list(dict.fromkeys(key for row in rows for key in row)), lineterminator="\n")
    writer.writeheader()
    writer.writerows(rows)
    return file.getvalue().encode()


_STYLES = {
    "": "margin:.5em 0",
    "bold": "margin:.9em 0 .2em;font-weight:600",
    "red": "margin:.5em 0;color:#c5342b",
    "yellow": "margin:.5em 0;color:#a66b00",
    "dim": "margin:.5em 0;opacity:.7;font-size:.9em",
}


def _line(line: Line) -> str:
    if line.style == "code":
        return element("pre", text(line.text), style="margin:.3em 0;white-space:pre;overflow-x:auto")
    return element("p", text(line.text.strip()), style=f"{_STYLES[line.style]};max-width:100ch;white-space:pre-line")


def _table(table: Table) -> str:
    """A rich table as markup: styles stand in the cells, since notebooks drop style sheets when they are converted."""
    aligned = [f"text-align:{column.justify};white-space:nowrap;padding:.25em .7em" for column in table.columns]
    heads = [
        element("th", text(column.header) or "&nbsp;", style=f"{style};white-space:pre-line;vertical-align:bottom")
        for column, style in zip(table.columns, aligned, strict=True)
    ]
    body = ""
    for row, cells in zip(table.rows, zip(*(column.cells for column in table.columns), strict=True), strict=True):
        rule = ";border-bottom:1px solid rgba(128,128,128,.5)" if row.end_section else ""
        body += element(
            "tr",
            "".join(
                element("td", text(cell) or "&nbsp;", style=style + rule)
                for cell, style in zip(cells, aligned, strict=True)
            ),
        )
    caption = element("caption", text(table.title), style="text-align:left;font-weight:600;padding:.3em .7em")
    inside = (caption if table.title else "") + element("thead", element("tr", "".join(heads))) + element("tbody", body)
    return element(
        "div", element("table", inside, style="border-collapse:collapse;width:auto"), style="overflow-x:auto"
    )
