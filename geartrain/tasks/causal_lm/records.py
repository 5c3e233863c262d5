"""Reads the records of text, JSON, CSV, TSV and Parquet files, which may be compressed.

The `datasets` library reads all but JSON. Its JSON reader turns strings that look like dates into timestamps, and
rounds numbers, so the model would learn other text than the file's. For the same reason, a table's cells stay text.
Files are streamed, which leaves no copy of them in the library's cache.
"""

from __future__ import annotations

import csv
import glob
import json
import math
import re
import reprlib
import warnings
from collections.abc import Collection, Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import fsspec

from geartrain.common.errors import TaskError
from geartrain.common.table_header import TableHeader, find_header, plain_name
from geartrain.common.units import format_size
from geartrain.tasks.causal_lm.messages import MalformedRecordError, parse_cell

_MAX_BYTES = 2**30

_NOT_WHITESPACE = re.compile(r"\S")
_START_OF_MULTILINE_VALUE = re.compile(r"\[|\{\s*\n")
_START_OF_MESSAGES = re.compile(r"""\[?\s*\{\s*["'](role|content|from|value)["']\s*:""")

_FORMAT_BY_SUFFIX = {
    ".csv": "CSV",
    ".tsv": "TSV",
    ".json": "JSON",
    ".jsonl": "JSON",
    ".ndjson": "JSON",
    ".parquet": "Parquet",
    ".txt": "text",
    ".text": "text",
    ".md": "text",
    "": "text",
}
_COMPRESSION_BY_SUFFIX = {".gz": "gzip", ".bz2": "bz2", ".xz": "xz", ".zst": "zstd"}


@dataclass(frozen=True)
class UnreadableRow:
    """A row that could not be parsed, in a file whose other rows can. `reason` names its line."""

    reason: str


Row = dict[str, Any] | UnreadableRow


def find_files(pattern: str) -> list[Path]:
    """Return the file that `pattern` names, or those that it matches, in order.

    Raises:
        TaskError: If there is none, if one has an unknown format, or if they are too large to keep in memory.
    """
    if Path(pattern).is_dir():
        raise TaskError(f"causal-lm: {pattern!r} is a folder; give a file, or a pattern like '{pattern}/*.jsonl'")
    files = [Path(pattern)]
    if not files[0].is_file():
        files = [Path(name) for name in sorted(glob.glob(pattern, recursive=True)) if Path(name).is_file()]
    if not files:
        raise TaskError(f"causal-lm: no file matches {pattern!r}; give a local text, JSON, CSV or Parquet file")
    size = 0
    for file in files:
        # Anything else, read as text, would train the model on the file's syntax.
        if _format(file) is None:
            raise TaskError(
                f"causal-lm cannot tell the format of {str(file)!r}; give a .txt, .json, .jsonl, .csv, .tsv or "
                f".parquet file, which may be compressed as {', '.join(_COMPRESSION_BY_SUFFIX)}"
            )
        size += _unpacked_size(file)
        if size > _MAX_BYTES:
            raise TaskError(
                f"causal-lm keeps its data in memory, and {pattern!r} has more than {format_size(_MAX_BYTES)}; "
                "give less, or write a Task whose train_data is a stream"
            )
    return files


def read_records(file: Path, known_columns: Collection[str] = ()) -> Iterator[Row]:
    """Yield a file's rows, with None for a null or NaN. A text file is one record with the field "text".

    Args:
        known_columns: Names by which the header of a table is recognized.

    Raises:
        TaskError: If the file cannot be parsed.
    """
    if file.stat().st_size == 0:
        return
    try:
        for row in _read_rows(file, known_columns):
            yield {name: _without_nulls(value) for name, value in row.items()} if isinstance(row, dict) else row
    except Exception as error:  # the parsers of Arrow, pandas and Python each raise their own types
        raise _read_error(file, error) from error


def _format(file: Path) -> str | None:
    name = file.with_suffix("") if _compression(file) else file
    return _FORMAT_BY_SUFFIX.get(name.suffix.lower())


def _compression(file: Path) -> str | None:
    return _COMPRESSION_BY_SUFFIX.get(file.suffix.lower())


def _open(file: Path, mode: str) -> Any:
    local = fsspec.filesystem("file")
    return fsspec.core.OpenFile(local, str(file), mode, compression=_compression(file), encoding="utf-8-sig")


def _unpacked_size(file: Path) -> int:
    """Return the size of a file's content. Counting stops at the limit."""
    if not _compression(file):
        return file.stat().st_size
    size = 0
    try:
        with _open(file, "rb") as stream:
            while size <= _MAX_BYTES and (block := stream.read(2**24)):
                size += len(block)
    except Exception as error:  # each codec raises its own types
        raise _read_error(file, error) from error
    return size


def _read_error(file: Path, error: Exception) -> TaskError:
    reason = str(error).partition("\n")[0] or type(error).__name__
    if isinstance(error, UnicodeDecodeError):
        reason = f"it is not UTF-8 text ({error.reason}); save it with the encoding UTF-8"
    return TaskError(f"causal-lm cannot read {str(file)!r} as {_format(file)}: {reason}")


def _read_rows(file: Path, known_columns: Collection[str]) -> Iterator[Row]:
    if _format(file) == "JSON":
        yield from _read_json(file)
        return
    from datasets import IterableDataset

    if _format(file) == "Parquet":
        yield from IterableDataset.from_parquet(_literal_path(file))
    elif _format(file) == "text":
        yield from IterableDataset.from_text(_literal_path(file), sample_by="document", encoding="utf-8-sig")
    else:
        yield from _read_table(file, known_columns)


def _literal_path(file: Path) -> str:
    return glob.escape(str(file.absolute()))  # the library expands patterns too


def _read_table(file: Path, known_columns: Collection[str]) -> Iterator[Row]:
    from datasets import Features, IterableDataset, Value
    from pandas.errors import ParserWarning

    csv.field_size_limit(_MAX_BYTES)
    with _open(file, "rt") as stream:
        header = find_header(stream, known_columns, "\t" if _format(file) == "TSV" else ",")
    if not header.names:
        return
    for name in known_columns:
        if header.names.count(name) > 1:
            raise ValueError(f"it has several columns named {name!r}; rename all but one")
    # By position, since names may repeat. One more column takes the empty cell after a separator at a line's end.
    positions = [str(index) for index in range(len(header.names) + 1)]
    table = IterableDataset.from_csv(
        _literal_path(file),
        features=Features(dict.fromkeys(positions, Value("string"))),
        column_names=positions,
        header=None,
        skiprows=header.line,
        sep=header.separator,
        skipinitialspace=header.is_padded,
        encoding="utf-8-sig",
        na_filter=False,  # "None" and "N/A" are answers
        engine="python",  # the default one drops misplaced quotes without a word
        on_bad_lines="warn",
    )
    advice = f"put a cell that contains {header.separator!r} or a quote between quotes, and double its own quotes"
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always", ParserWarning)
        try:
            rows = [[cell or "" for cell in row.values()] for row in table]
        except csv.Error as error:  # which names no line
            raise ValueError(
                f"line {_line_of_misplaced_quote(file, header)} has a misplaced quote; {advice}"
            ) from error
    for warning in caught:
        if warning.category is ParserWarning:
            line, _, problem = str(warning.message).removeprefix("Skipping ").strip().partition(": ")
            if "fields in line" not in problem:  # an open quote may have swallowed any number of rows
                raise ValueError(f"{line} has a misplaced quote ({problem}); {advice}")
            yield UnreadableRow(f"{line} has more cells than the header; {advice}")

    for *cells, surplus in rows:
        if tuple(map(plain_name, cells)) == header.names:  # also where files were concatenated
            continue
        if surplus.strip():
            yield UnreadableRow(f"the row {reprlib.repr(cells[0])} has more cells than the header; {advice}")
            continue
        try:
            yield {name: _cell_value(cell) for name, cell in zip(header.names, cells, strict=True) if name}
        except MalformedRecordError as error:
            yield UnreadableRow(f"a row {error}")


def _line_of_misplaced_quote(file: Path, header: TableHeader) -> int:
    line = 1
    with _open(file, "rt") as stream, suppress(csv.Error):
        reader = csv.reader(stream, delimiter=header.separator, skipinitialspace=header.is_padded, strict=True)
        for _ in reader:
            line = reader.line_num + 1
    return line


def _cell_value(cell: str) -> Any:
    if _START_OF_MESSAGES.match(cell):
        return parse_cell("a cell", cell)
    return cell.replace("\r\n", "\n")


def _read_json(file: Path) -> Iterator[Row]:
    """Yield the objects of a JSON file, which follow each other or form a list."""
    with _open(file, "rt") as stream:
        text = stream.read()
    decoder = json.JSONDecoder()
    position = 0
    while start := _NOT_WHITESPACE.search(text, position):
        try:
            value, position = decoder.raw_decode(text, start.start())
        except json.JSONDecodeError:
            if _START_OF_MULTILINE_VALUE.match(text, start.start()):
                raise
            yield from _read_json_lines(text[start.start() :], first_line=text.count("\n", 0, start.start()) + 1)
            return
        yield from _as_rows(value)


def _read_json_lines(text: str, first_line: int) -> Iterator[Row]:
    for number, line in enumerate(text.split("\n"), start=first_line):
        try:
            yield from _as_rows(json.loads(line) if line.strip() else [])
        except json.JSONDecodeError as error:
            yield UnreadableRow(f"line {number} is not JSON: {error.msg} (column {error.colno})")


def _as_rows(value: Any) -> Iterator[Row]:
    for row in value if isinstance(value, list) else [value]:
        if isinstance(row, dict):
            yield row
        else:
            yield UnreadableRow(f"the record {reprlib.repr(row)} is not an object with named fields")


def _without_nulls(value: Any) -> Any:
    """Remove the fields that Arrow adds to give all rows one schema, and the NaN that pandas puts in empty cells."""
    if isinstance(value, dict):
        return {key: _without_nulls(item) for key, item in value.items() if not _is_null(item)}
    if isinstance(value, list):
        return [_without_nulls(item) for item in value]
    return None if _is_null(value) else value


def _is_null(value: Any) -> bool:
    return value is None or (isinstance(value, float) and math.isnan(value))
