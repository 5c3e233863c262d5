"""Finds the header and the separator of a CSV file, as spreadsheets and people save it."""

from __future__ import annotations

import csv
import re
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from itertools import islice

_SEPARATORS = ",;\t|"
_MAX_TITLE_LINES = 20


@dataclass(frozen=True)
class TableHeader:
    """The line that names a table's columns.

    Attributes:
        line: The number of lines above it.
        names: The columns' names, in the form of `plain_name`.
        is_padded: Whether a space follows each separator, and so is no part of a cell.
    """

    line: int
    separator: str
    names: tuple[str, ...]
    is_padded: bool


def plain_name(name: str) -> str:
    """Return the name of a column or key in lower case, with underscores between its words.

    Example:
        >>> plain_name(" System Prompt")
        'system_prompt'
    """
    return re.sub(r"[\s-]+", "_", name.strip().lower())


def find_header(lines: Iterable[str], known: Collection[str], preferred_separator: str = ",") -> TableHeader:
    """Return the line and separator that give the most `known` names, or else the first line that has any text.

    Only the header decides, since cells of text hold every separator.
    """
    candidates = []
    for number, line in enumerate(islice(lines, _MAX_TITLE_LINES + 1)):
        for separator in preferred_separator + _SEPARATORS:
            cells = next(csv.reader([line], delimiter=separator, skipinitialspace=True), [])
            names = tuple(plain_name(cell) for cell in cells)
            if any(names):
                is_padded = 0 < line.count(separator) == line.count(f"{separator} ")
                candidates.append(TableHeader(number, separator, names, is_padded))

    def rank(header: TableHeader) -> tuple[int, int, int]:
        num_known = len(set(header.names).intersection(known))
        if num_known == 1 and header.line > candidates[0].line:  # that may be a cell of the data
            num_known = 0
        return num_known, -header.line, len(header.names)

    return max(candidates, key=rank, default=TableHeader(0, preferred_separator, (), False))
