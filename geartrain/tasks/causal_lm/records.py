"""Reads the records of text, JSON and Parquet files.

JSON is read with Python's parser. The reader of `datasets` turns strings that look like dates into timestamps, and
rounds numbers, so the model would learn other text than the file's.
"""

from __future__ import annotations

import glob
import json
import re
import reprlib
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

from geartrain.common.errors import TaskError
from geartrain.common.input_files import record_input_file
from geartrain.common.units import format_size

_MAX_BYTES = 2**30

_NOT_WHITESPACE = re.compile(r"\S")

_FORMAT_BY_SUFFIX = {
    ".json": "json",
    ".jsonl": "json",
    ".ndjson": "json",
    ".parquet": "parquet",
    ".txt": "text",
    ".text": "text",
    ".md": "text",
    "": "text",
}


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
        raise TaskError(f"causal-lm: no file matches {pattern!r}; give a local text, JSONL or Parquet file")
    for file in files:
        # Anything else, read as text, would train the model on the file's syntax.
        if file.suffix.lower() not in _FORMAT_BY_SUFFIX:
            raise TaskError(f"causal-lm cannot tell the format of {str(file)!r}; give a .txt, .jsonl or .parquet file")
    size = sum(file.stat().st_size for file in files)
    if size > _MAX_BYTES:
        raise TaskError(
            f"causal-lm keeps its data in memory, and {pattern!r} has {format_size(size)}; "
            f"give at most {format_size(_MAX_BYTES)}, or write a Task whose train_data is a stream"
        )
    return files


def read_records(file: Path) -> Iterator[dict[str, Any]]:
    """Yield the rows of a JSON or Parquet file, or a text file as one record with the field "text".

    Raises:
        TaskError: If the file cannot be parsed.
    """
    from datasets import IterableDataset

    record_input_file(file)
    if file.stat().st_size == 0:
        return
    file_format = _FORMAT_BY_SUFFIX[file.suffix.lower()]
    path = glob.escape(str(file.absolute()))  # the library expands patterns too
    rows: Iterable[dict[str, Any]]
    # A stream leaves no copy of the user's data in the library's cache.
    try:
        if file_format == "json":
            rows = _read_json(file)
        elif file_format == "parquet":
            rows = IterableDataset.from_parquet(path)
        else:
            rows = IterableDataset.from_text(path, sample_by="document", encoding="utf-8-sig")
        for row in rows:
            yield _without_nulls(row)
    except Exception as error:  # the parsers of Arrow and Python each raise their own types
        reason = str(error).partition("\n")[0] or type(error).__name__
        raise TaskError(f"causal-lm cannot read {str(file)!r} as {file_format}: {reason}") from error


def _read_json(file: Path) -> Iterator[dict[str, Any]]:
    """Yield the objects of a JSON file, which follow each other or form a list.

    Not with `datasets`, which infers a type for each field: it turns "2020-01-01" into a time, and rounds numbers.
    """
    text = file.read_text(encoding="utf-8-sig")
    decoder = json.JSONDecoder()
    position = 0
    while start := _NOT_WHITESPACE.search(text, position):
        value, position = decoder.raw_decode(text, start.start())
        rows = value if isinstance(value, list) else [value]
        for row in rows:
            if not isinstance(row, dict):
                raise ValueError(f"it has the record {reprlib.repr(row)}; give objects with named fields")
            yield row


def _without_nulls(value: Any) -> Any:
    """Remove the fields that Arrow adds to give all rows one schema. A chat template would render them."""
    if isinstance(value, dict):
        return {key: _without_nulls(item) for key, item in value.items() if item is not None}
    if isinstance(value, list):
        return [_without_nulls(item) for item in value]
    return value
