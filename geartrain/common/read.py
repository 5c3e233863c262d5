"""Reads user-supplied files with uniform error handling and content fingerprints.

The caller chooses the exception class, as in `read_text(path, "cluster file", ClusterError)`. It is raised if the file
is missing, not a regular file, too large, not valid UTF-8, TOML or JSON, nested too deeply, or contains a non-finite
number.
"""

from __future__ import annotations

import hashlib
import json
import math
import stat
import tomllib
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import cache
from pathlib import Path
from typing import Any, TypeVar

from pydantic import TypeAdapter, ValidationError

from geartrain.common.errors import ConfigurationError, GeartrainError

_T = TypeVar("_T")

MAX_FILE_BYTES = 2**22
"""Size limit for hand-written files, chosen to fit a link matrix for 400 nodes."""

_tracked_files: ContextVar[dict[str, str] | None] = ContextVar("noted", default=None)


@contextmanager
def track_input_files() -> Iterator[dict[str, str]]:
    """Yield a dict that maps each path passed to `record_input_file` inside the block to its fingerprint."""
    files: dict[str, str] = {}
    token = _tracked_files.set(files)
    try:
        yield files
    finally:
        _tracked_files.reset(token)


def record_input_file(path: str | Path) -> None:
    """Record a file that affects a run but is not stored in its configuration, such as code or timings."""
    files = _tracked_files.get()
    if files is not None:
        files[str(path)] = fingerprint(Path(path))


def fingerprint(path: Path) -> str:
    """Return a hash of the file's content, or "" if it cannot be read."""
    try:
        return hashlib.sha256(path.read_bytes()).hexdigest()[:32]
    except OSError:
        return ""


def read_bytes(
    path: str | Path, description: str, error: type[ConfigurationError], max_bytes: int = MAX_FILE_BYTES
) -> bytes:
    """Return the content of a regular file of at most `max_bytes` bytes.

    Args:
        path: The path as the user gave it.
        description: The kind of file, for error messages, e.g. "cluster file".
        error: Exception class to raise if the file cannot be read.
    """
    source = f"{description} {str(path)!r}"
    try:
        status = Path(path).stat()
        if not stat.S_ISREG(status.st_mode):
            kind = "a folder" if stat.S_ISDIR(status.st_mode) else "no regular file"
            raise error(f"cannot read {source}: it is {kind}; give the path of a file")
        if status.st_size > max_bytes:
            raise error(
                f"cannot read {source}: it has {status.st_size:,} bytes, and such a file has at most {max_bytes:,}"
            )
        return Path(path).read_bytes()
    except ConfigurationError:  # ours, which may be a ValueError, too
        raise
    except (OSError, ValueError) as problem:  # ValueError: a path with a zero byte in it
        reason = getattr(problem, "strerror", None) or problem
        raise error(f"cannot read {source}: {reason}") from problem


def read_text(
    path: str | Path, description: str, error: type[ConfigurationError], max_bytes: int = MAX_FILE_BYTES
) -> str:
    """Read a UTF-8 text file. See `read_bytes` for arguments and errors."""
    try:
        return read_bytes(path, description, error, max_bytes).decode("utf-8")
    except UnicodeDecodeError as problem:
        raise error(
            f"{description} {str(path)!r} is not UTF-8 text: {problem.reason} at byte {problem.start}"
        ) from problem


def read_toml(path: str | Path, description: str, error: type[ConfigurationError]) -> dict[str, Any]:
    """Read and parse a TOML file. See `read_bytes` for arguments and errors."""
    return parse_toml(read_text(path, description, error), str(path), error)


def parse_toml(text: str, source: str, error: type[ConfigurationError]) -> dict[str, Any]:
    """Parse a TOML string. On failure, raise `error` with a message that names `source`."""
    try:
        return tomllib.loads(text)
    except RecursionError:
        raise error(f"{source} cannot be read as TOML: it is nested too deeply") from None
    except ValueError as problem:
        raise error(f"{source} is not valid TOML: {problem}") from problem


def read_json(
    path: str | Path, description: str, error: type[ConfigurationError], max_bytes: int = MAX_FILE_BYTES
) -> Any:
    """Read and parse a JSON file, rejecting non-finite numbers. See `read_bytes` for arguments and errors."""
    return parse_json(read_text(path, description, error, max_bytes), repr(str(path)), description, error)


def parse_json(text: str, source: str, description: str, error: type[ConfigurationError]) -> Any:
    """Parse a JSON string. On failure, raise `error` with a message that names `source` and `description`."""
    try:
        return json.loads(
            text, parse_int=_parse_bounded_int, parse_float=_parse_finite_float, parse_constant=_parse_finite_float
        )
    except RecursionError:
        raise error(f"{source} is not a valid {description}: it is nested too deeply") from None
    except ValueError as problem:
        raise error(f"{source} is not a valid {description}: it is not JSON: {problem}") from problem


def _parse_finite_float(text: str) -> float:
    value = float(text)
    if not math.isfinite(value):
        raise ValueError(f"{text} is not a finite number")
    return value


def _parse_bounded_int(text: str) -> int:
    if len(text) > 20:
        raise ValueError(f"{text[:20]}... is too large a number")
    return int(text)


# --- validation ---


def validate_dataclass(cls: type[_T], data: Any, source: str, description: str, error: type[ConfigurationError]) -> _T:
    """Convert parsed data to the dataclass `cls`, raising `error` for the first invalid field.

    Args:
        source: The origin of the data, for error messages.
        description: The kind of data expected, e.g. "table of times".
    """
    try:
        instance: _T = _type_adapter(cls).validate_python(data)  # type: ignore[arg-type]  # a class can be hashed
    except ValidationError as problem:
        first = problem.errors()[0]
        field_path = "".join(f"[{part}]" if isinstance(part, int) else f".{part}" for part in first["loc"]).lstrip(".")
        message = first["msg"][:1].lower() + first["msg"][1:]
        if first["type"] == "dataclass_type":
            message = "expected an object with named values"
        raise error(
            f"{source} is not a valid {description}: {f'{field_path}: ' if field_path else ''}{message}"
        ) from problem
    except GeartrainError as problem:  # raised by the class's own validation
        raise error(f"{source} is not a valid {description}: {problem}") from problem
    return instance


@cache
def _type_adapter(kind: type[Any]) -> TypeAdapter[Any]:
    return TypeAdapter(kind)
