"""The output files of a run.

    run.json        the run's `RunResult`
    steps.jsonl     one line per rank and step: loss, time breakdown, bytes and messages
    trace.json.gz   the first steps that communicate, as a Chrome trace

All values are in SI units, and non-finite numbers are written as null. Files are written under temporary names and then
renamed. run.json comes last, so its presence marks a complete run.
"""

from __future__ import annotations

import contextlib
import gzip
import hashlib
import io
import json
import math
import platform
from collections.abc import Iterator, Mapping
from dataclasses import asdict, is_dataclass
from importlib import metadata
from pathlib import Path
from typing import TYPE_CHECKING, Any

from geartrain import __version__
from geartrain.common.errors import ConfigurationError
from geartrain.common.input_files import read_json, validate_data
from geartrain.common.stored_formats import StoredFormat

if TYPE_CHECKING:  # predictions write JSON too, and should not wait for the classes of logs
    from geartrain.core.trace.rank_log import RunRecord
    from geartrain.core.trace.time_breakdown import RankBreakdown, RunBreakdown

RUN_FILE = "run.json"
STEPS_FILE = "steps.jsonl"
TRACE_FILE = "trace.json.gz"
REPORT_FILE = "report.html"

CHECKSUM_KEY = "checksum"
"""The key under which a JSON object stores its checksum."""

MAX_RUN_FILE_BYTES = 2**30
"""Size limit of an output file that is read into memory at once."""


def log_files(record: RunRecord, breakdown: RunBreakdown) -> dict[str, bytes]:
    """Return the contents of steps.jsonl and trace.json.gz, by file name."""
    from geartrain.core.trace.chrome_trace import chrome_trace

    lines = []
    for rank in breakdown.ranks:
        lines += [compact_json(row) + "\n" for row in _step_log_records(rank)]
    return {STEPS_FILE: "".join(lines).encode(), TRACE_FILE: gzip_json(chrome_trace(record, breakdown))}


def software_versions() -> dict[str, str]:
    """Return the versions of geartrain, Python, PyTorch and NumPy, and the machine architecture."""
    by_component = {"geartrain": __version__, "python": platform.python_version(), "machine": platform.machine()}
    for name in ("torch", "numpy"):
        with contextlib.suppress(metadata.PackageNotFoundError):
            by_component[name] = metadata.version(name)
    return by_component


def sorted_wait_times(breakdown: RunBreakdown) -> list[tuple[tuple[int, int | None], float]]:
    """Return sorted `((waiting rank, awaited rank), seconds)` pairs. An unknown rank is None, and comes first."""
    return sorted(
        breakdown.wait_seconds_by_rank_pair().items(),
        key=lambda item: (item[0][0], -1 if item[0][1] is None else item[0][1]),
    )


def to_jsonable(value: Any) -> Any:
    """Convert `value` for JSON: dataclasses to dicts, tuples to lists, non-finite floats to None."""
    if is_dataclass(value) and not isinstance(value, type):
        return to_jsonable(asdict(value))
    if isinstance(value, Mapping):
        return {str(key): to_jsonable(item) for key, item in value.items()}
    if isinstance(value, list | tuple | set | frozenset):
        return [to_jsonable(item) for item in value]
    if isinstance(value, bool | int | str) or value is None:
        return value
    if isinstance(value, float):
        return value if math.isfinite(value) else None
    return str(value)


def gzip_json(value: Any) -> bytes:
    """Serialize `value` as gzipped JSON. The bytes are reproducible."""
    buffer = io.BytesIO()
    with gzip.GzipFile(filename="", fileobj=buffer, mode="wb", mtime=0, compresslevel=6) as file:
        file.write(compact_json(value).encode())
    return buffer.getvalue()


def pretty_json(value: Any) -> bytes:
    """Serialize `value` as indented JSON."""
    return (json.dumps(to_jsonable(value), indent=1, allow_nan=False) + "\n").encode()


def checksummed_json(value: Mapping[str, Any]) -> bytes:
    """Serialize a mapping as indented JSON with a checksum that `read_checksummed_json` verifies."""
    content = to_jsonable(value)
    return pretty_json({**content, CHECKSUM_KEY: _checksum(content)})


def read_checksummed_json(
    path: Path, kind: StoredFormat | str, schema: Any = None, *, require_checksum: bool = True
) -> dict[str, Any]:
    """Read a file written by `checksummed_json` and return its content, in the current format, without the checksum.

    Args:
        path: File to read.
        kind: The file's format or, if another file holds its version, the name of its content in error messages.
        schema: A `TypedDict` or dict type that the content must match.
        require_checksum: If False, also accept a file that has no checksum.

    Raises:
        ConfigurationError: If the content does not match the schema or the checksum.
        FormatVersionError: If this release cannot read its format.
    """
    description = kind if isinstance(kind, str) else kind.description
    content = read_json(path, description, ConfigurationError, max_bytes=MAX_RUN_FILE_BYTES)
    checksum = content.pop(CHECKSUM_KEY, None) if isinstance(content, dict) else None
    current = content if isinstance(kind, str) else kind.upgrade(content, repr(str(path)))
    # The schema comes first, because its message names the key.
    valid: dict[str, Any] = validate_data(
        schema or dict[str, Any], current, repr(str(path)), description, ConfigurationError
    )
    if checksum is None and require_checksum:
        raise ConfigurationError(
            f"{str(path)!r} is not a {description} of this version of geartrain: it has no checksum"
        )
    if checksum not in (None, _checksum(content)):
        raise ConfigurationError(f"the {description} {str(path)!r} is damaged: its checksum does not match")
    return valid


def _checksum(content: Any) -> str:
    return hashlib.sha256(compact_json(content).encode()).hexdigest()


def compact_json(value: Any) -> str:
    """Serialize `value` as JSON on one line."""
    return json.dumps(to_jsonable(value), allow_nan=False, separators=(",", ":"))


def _step_log_records(rank: RankBreakdown) -> Iterator[dict[str, Any]]:
    for step in rank.steps:
        times = step.times
        yield {
            "rank": rank.rank,
            "step": step.step,
            "loss": step.values.get("loss"),
            "begin": times.begin,
            "end": times.end,
            "time": times.time,
            "compute": times.compute,
            "communication": times.communication,
            "wait": times.wait,
            "exposed_communication": times.exposed_communication,
            "hidden_communication": times.hidden_communication,
            "bytes": times.bytes_sent,
            "messages": times.messages,
            **{key: value for key, value in step.values.items() if key != "loss"},
        }
