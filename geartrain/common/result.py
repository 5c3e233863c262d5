"""Base class for results that can be printed, displayed in a notebook, converted to a data frame and saved."""

from __future__ import annotations

import csv
import io
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar, Literal, TypeAlias

from geartrain.common.errors import ConfigurationError, TaskError
from geartrain.common.output_files import (
    check_output_files,
    output_folder,
    write_files_atomically,
    write_files_into_folder,
)
from geartrain.common.parts import load_entry_point
from geartrain.common.table_format import print_table
from geartrain.common.terminal_text import wrap_text

if TYPE_CHECKING:
    import pandas
    from rich.console import Console
    from rich.table import Table


@dataclass(frozen=True)
class Paragraph:
    """A paragraph of text that is displayed with the tables of a result.

    Attributes:
        text: Plain text, possibly with several lines.
        style: "" for normal text, "bold" for headings, "red" for errors, "yellow" for warnings, "dim" for footnotes,
            "bullet" for an item of a list, or "code" for commands and file contents.
        label: Name of a field in a summary, such as "Memory". It is printed in a column to the left of the text.
    """

    text: str
    style: str = ""
    label: str = ""

    def terminal_text(self) -> str:
        """Return the text as printed, wrapped to 80 columns."""
        if self.style == "code":
            return self.text
        if self.style == "bullet":
            return wrap_text(self.text, "- ")
        return wrap_text(self.text, f"{self.label:<9} " if self.label else "")


DisplayItem: TypeAlias = "Table | Paragraph"


class Result(ABC):
    """Base class for the results of `compare`, `predict` and `reproduce`.

    Printing a result gives the same text as the command line. Numbers are in SI units: seconds, bytes and joules.
    """

    figure_file_names: ClassVar[tuple[str, ...]] = ()
    """The names that `figure_files` may return."""

    @abstractmethod
    def display_items(self, details: bool = False) -> Iterator[DisplayItem]:
        """Yield the tables and paragraphs of this result in display order, starting with the answer."""

    @abstractmethod
    def records(self) -> list[dict[str, Any]]:
        """Return one dictionary of plain values for each table row."""

    @abstractmethod
    def files(self) -> Mapping[str, bytes]:
        """Return the contents of the files that `save` writes, by file name."""

    def figure_files(self) -> Mapping[str, bytes]:
        """Return the pages and images that `save` writes last, so that slow or failed drawing costs no other file."""
        return {}

    @abstractmethod
    def to_html(self) -> str:
        """Return this result as a self-contained HTML document."""

    def details(self) -> str:
        """Return the text that the command prints with `--details`: all columns, notes and definitions."""
        return as_text(self.display_items(details=True))

    def __repr__(self) -> str:
        return as_text(self.display_items())

    def _repr_html_(self) -> str:
        """Return the HTML fragment that Jupyter displays."""
        render: Callable[[Iterable[DisplayItem]], str] = load_renderer("html_fragment")
        return render(self.display_items())

    def to_pandas(self) -> pandas.DataFrame:
        """Return `records()` as a data frame. Raises `ConfigurationError` if pandas is not installed."""
        try:
            import pandas
        except ImportError as error:
            raise ConfigurationError(
                "to_pandas() needs pandas, which is not installed\n"
                "  install it with `pip install pandas`, or take records(): the same rows as dictionaries"
            ) from error
        return pandas.DataFrame.from_records(self.records())

    def to_latex(self, details: bool = False) -> str:
        """Return the printed tables as LaTeX: a `tabular` for each, which needs the package booktabs.

        Args:
            details: Include the tables and columns of `details()`.
        """
        render: Callable[[Table], str] = load_renderer("latex_table")
        return "\n".join(render(item) for item in self.display_items(details) if not isinstance(item, Paragraph))

    def save(self, folder: str | Path, *, overwrite: bool = False) -> Path:
        """Write this result as JSON and CSV, along with any other files it has, and return the folder.

        Args:
            folder: Output folder. Created if it does not exist.
            overwrite: Replace files of the same names.

        Raises:
            TaskError, OutputError: If the folder cannot be written to, or already has these files.
        """
        path = Path(folder)
        files = self.files()
        with output_folder(path, [*files, *self.figure_file_names], overwrite=overwrite):
            write_files_into_folder(path, files)
            write_files_into_folder(path, self.figure_files())
        return path

    def report(self, file: str | Path = "report.html", *, overwrite: bool = False) -> Path:
        """Write this result as an HTML page and return its path. Raises `TaskError` if `file` is a folder."""
        path = Path(file)
        if path.is_dir():
            raise TaskError(f"report({str(file)!r}): this is a folder; give a file, like {str(path / 'report.html')!r}")
        check_output_files([path], overwrite)
        write_files_atomically({path: self.to_html().encode()})
        return path


def print_display_items(console: Console, parts: Iterable[DisplayItem]) -> None:
    """Print tables and paragraphs, wrapped to 80 columns."""
    for part in parts:
        if not isinstance(part, Paragraph):
            print_table(console, part)
        else:
            console.print(
                part.terminal_text(),
                style=None if part.style in ("", "bullet", "code") else part.style,
                markup=False,
                highlight=False,
                soft_wrap=True,
            )


def as_text(parts: Iterable[DisplayItem]) -> str:
    """Render tables and paragraphs as plain text."""
    from rich.console import Console  # see `table_format` for why not above

    file = io.StringIO()
    print_display_items(
        Console(file=file, force_jupyter=False, color_system=None, emoji=False, highlight=False),
        parts,
    )
    return file.getvalue().rstrip("\n")


def render_result_page(title: str, parts: Iterable[DisplayItem]) -> str:
    """Render tables and paragraphs as a complete HTML document."""
    render: Callable[[str, Iterable[DisplayItem]], str] = load_renderer("html_page")
    return render(title, parts)


def load_renderer(name: Literal["html_fragment", "html_page", "latex_table", "training_page"]) -> Callable[..., str]:
    """Return the function that is registered for an output format other than plain text.

    Raises:
        ConfigurationError: If only the training library is installed.
    """
    renderer: Callable[..., str] | None = load_entry_point("geartrain.renderers", name)
    if renderer is None:
        raise ConfigurationError(
            "HTML and LaTeX output need geartrain's reports, which this installation does not include\n"
            "  install the complete package, or use print(result) or result.as_json()"
        )
    return renderer


def as_csv(records: Iterable[Mapping[str, Any]]) -> bytes:
    """Encode records as CSV, with the columns in order of first appearance."""
    rows = list(records)
    file = io.StringIO()
    writer = csv.DictWriter(file, list(dict.fromkeys(key for row in rows for key in row)), lineterminator="\n")
    writer.writeheader()
    writer.writerows(rows)
    return file.getvalue().encode()
