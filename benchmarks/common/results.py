"""Defines the tables and files that benchmarks yield, and writes them into the docs.

A benchmark is a generator function of `quick`. It yields a `Header` followed by rows (tuples of cells), strings
(paragraphs) and `File`s. Its text replaces the region of the same name in a Markdown page:

    <!-- benchmark: NAME -->
    <!-- /benchmark -->
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from datetime import date
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
REGION = re.compile(r"^<!-- benchmark: (\S+) -->\n(.*?)^<!-- /benchmark -->$", re.MULTILINE | re.DOTALL)


class Header:
    """Starts a table with the given column titles."""

    def __init__(self, *titles: object) -> None:
        self.titles = titles


@dataclass(frozen=True)
class File:
    """A generated file, such as a figure. `path` is relative to the repository."""

    path: str
    content: str | bytes


Output = Header | tuple | str | File
Outputs = Iterator[Output]


def format_row(cells: Sequence[object]) -> str:
    return f"| {' | '.join(map(str, cells))} |"


def format_table(header: Header, rows: Sequence[tuple]) -> str:
    """Return a Markdown table whose numeric columns are aligned to the right."""
    columns = list(zip(header.titles, *rows, strict=True))
    numeric = [sum(bool(re.match(r"[-+*]*\d", str(cell))) for cell in cells) > len(rows) / 2 for _, *cells in columns]
    rule = f"|{'|'.join('---:' if is_numeric else '---' for is_numeric in numeric)}|"
    return "\n".join([format_row(header.titles), rule, *map(format_row, rows)])


def format_markdown(outputs: Sequence[Output]) -> str:
    """Return the tables and paragraphs among `outputs`."""
    blocks: list[str | tuple[Header, list[tuple]]] = []
    for output in outputs:
        if isinstance(output, Header):
            blocks.append((output, rows := []))
        elif isinstance(output, tuple):
            rows.append(output)
        elif isinstance(output, str):
            blocks.append(output)
    return "\n\n".join(block if isinstance(block, str) else format_table(*block) for block in blocks)


def list_pages(root: Path = ROOT) -> list[Path]:
    """Return the Markdown files that may contain regions. A paper's page is generated from its README."""
    docs = [path for path in sorted((root / "docs").rglob("*.md")) if path.parent.name != "papers"]
    return [root / "benchmarks/RESULTS.md", *docs, *sorted((root / "geartrain/papers").glob("*/README.md"))]


def publish(name: str, outputs: Sequence[Output], root: Path = ROOT) -> list[Path]:
    """Write a benchmark's files, and its text with today's date. Return the paths that were written.

    Raises:
        LookupError: If there is text, but no page has a region for it.
    """
    contents = {root / output.path: output.content for output in outputs if isinstance(output, File)}
    if text := format_markdown(outputs):
        stamp = f"<small>Generated on {date.today()} by `python -m benchmarks {name}`.</small>"
        page, region = _find_region(name, root)
        contents[page] = f"{region.string[: region.start(2)]}\n{text}\n\n{stamp}\n\n{region.string[region.end(2) :]}"
    for path, content in contents.items():
        path.write_bytes(content.encode() if isinstance(content, str) else content)
    return list(contents)


def _find_region(name: str, root: Path) -> tuple[Path, re.Match[str]]:
    for page in list_pages(root):
        for region in REGION.finditer(page.read_text(encoding="utf-8")):
            if region[1] == name:
                return page, region
    raise LookupError(f"no page has the lines <!-- benchmark: {name} --> and <!-- /benchmark -->; add them")
