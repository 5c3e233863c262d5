"""Reads user-supplied files with uniform error handling and content fingerprints.

The caller chooses the exception class, as in `read_text(path, "cluster file", ClusterError)`. It is raised if the file
is missing, not a regular file, too large, not valid UTF-8, TOML or JSON, nested too deeply, or contains a non-finite
number.
"""

from __future__ import annotations

import hashlib
import json
import math
import reprlib
import stat
import tomllib
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from functools import cache
from pathlib import Path
from typing import Any, TypeVar

from pydantic import TypeAdapter, ValidationError
from pydantic_core import ErrorDetails

from geartrain.common.errors import ConfigurationError, GeartrainError
from geartrain.common.storage import is_remote, wrap_read_errors

_T = TypeVar("_T")

MAX_FILE_BYTES = 2**22
"""Size limit for configuration files, large enough for a cluster file with all links between 400 nodes."""

_RECORDED_DIGITS = 32  # Checkpoints hold checksums of this length, so it must not change.

_tracked_files: ContextVar[dict[str, str] | None] = ContextVar("noted", default=None)


@contextmanager
def track_input_files() -> Iterator[dict[str, str]]:
    """Track the files that a run depends on, yielding a dict from each path to a hash of its content.

    Calls to `record_input_file` inside the block fill the dict.
    """
    files: dict[str, str] = {}
    token = _tracked_files.set(files)
    try:
        yield files
    finally:
        _tracked_files.reset(token)


def record_input_file(path: str | Path) -> None:
    """Record the content hash of a file that a run depends on, such as user code, to detect later changes."""
    files = _tracked_files.get()
    if files is not None:
        files[str(path)] = file_checksum(Path(path))[:_RECORDED_DIGITS]


def changed_files(saved: Mapping[str, str], current: Mapping[str, str]) -> list[str]:
    """Return the paths of `saved` whose content has changed. A file that has only moved to another folder has not.

    Example:
        >>> changed_files({"old/task.py": "a1", "old/model.py": "b2"}, {"new/task.py": "a1", "new/model.py": "c3"})
        ['old/model.py']
    """
    present = {(Path(path).name, checksum) for path, checksum in current.items()}
    return [path for path, checksum in saved.items() if (Path(path).name, checksum) not in present]


def hash_file(path: Path) -> str:
    """Return a file's SHA-256 digest in hexadecimal. Raises `OSError` if it cannot be read."""
    with wrap_read_errors(path), path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def file_checksum(path: Path) -> str:
    """Return the result of `hash_file`, or "" if the file is unreadable or not regular, and so may be endless."""
    try:
        return hash_file(path) if is_remote(path) or path.is_file() else ""
    except (OSError, ValueError):  # ValueError: a name with a zero byte in it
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
    file = Path(path) if isinstance(path, str) else path
    try:
        with wrap_read_errors(file):
            status = file.stat()
        if not stat.S_ISREG(status.st_mode):
            kind = "a folder" if stat.S_ISDIR(status.st_mode) else "not a regular file"
            raise error(f"cannot read {source}: it is {kind}; expected the path of a file")
        if status.st_size > max_bytes:
            raise error(f"cannot read {source}: it has {status.st_size:,} bytes, more than the limit of {max_bytes:,}")
        with wrap_read_errors(file):
            return file.read_bytes()
    except ConfigurationError:  # ours, which may be a ValueError, too
        raise
    except (OSError, ValueError) as problem:  # ValueError: a path with a zero byte in it
        reason = getattr(problem, "strerror", None) or problem
        raise error(f"cannot read {source}: {reason}") from problem


def read_text(
    path: str | Path, description: str, error: type[ConfigurationError], max_bytes: int = MAX_FILE_BYTES
) -> str:
    """Read a UTF-8 text file, with or without a byte-order mark. See `read_bytes` for arguments and errors."""
    try:
        return read_bytes(path, description, error, max_bytes).decode("utf-8-sig")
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


_EXPECTED_TYPE_BY_PYDANTIC_ERROR = {
    "dataclass_type": "an object",
    "dict_type": "an object",
    "float_type": "a number",
    "int_type": "an integer",
    "bool_type": "true or false",
    "string_type": "a string",
    "list_type": "a list",
    "tuple_type": "a list",
}


def validate_data(
    schema: type[_T], data: Any, source: str, description: str, error: type[ConfigurationError], *, key: str = ""
) -> _T:
    """Convert parsed JSON or TOML data to `schema`. See `validate_json` for arguments and errors."""
    # Pydantic's strict mode builds tuples and dataclasses only from JSON text.
    try:
        text = json.dumps(data, ensure_ascii=False, default=str).encode(errors="replace")
    except RecursionError:
        raise error(f"{source} is not a valid {description}: it is nested too deeply") from None
    return validate_json(schema, text, source, description, error, key=key)


def validate_json(
    schema: type[_T],
    text: str | bytes,
    source: str,
    description: str,
    error: type[ConfigurationError],
    *,
    key: str = "",
) -> _T:
    """Parse JSON text as `schema`. Types are strict: neither "64" nor `true` is a number.

    Args:
        schema: A dataclass, a `TypedDict` or any other type that pydantic supports.
        source: The quoted file name, for error messages.
        description: The kind of data expected, e.g. "timing table".
        error: Exception class to raise. The message names the first invalid key and what was expected.
        key: Where the data is in the file, if it is not the whole file.
    """
    try:
        value: _T = _pydantic_adapter(schema).validate_json(text, strict=True)  # type: ignore[arg-type]  # types are hashable
    except ValidationError as problem:
        first = problem.errors()[0]
        key += "".join(f"[{part}]" if isinstance(part, int) else f".{part[:80]}" for part in first["loc"])
        location = f"{key.lstrip('.').removesuffix('.[key]')}: " if key else ""
        raise error(
            f"{source} is not a valid {description}: {location}{_describe_validation_error(first)}"
        ) from problem
    except GeartrainError as problem:  # raised by the class's own validation
        raise error(f"{source} is not a valid {description}: {problem}") from problem
    return value


def _describe_validation_error(details: ErrorDetails) -> str:
    kind = details["type"]
    message = details["msg"].removeprefix("Value error, ")
    if kind == "json_invalid":
        return message.replace("Invalid JSON", "it is not JSON")
    if kind == "missing":
        return "required, but missing"
    if kind in ("extra_forbidden", "unexpected_keyword_argument"):
        return "unknown key"
    if kind in _EXPECTED_TYPE_BY_PYDANTIC_ERROR:
        message = f"expected {_EXPECTED_TYPE_BY_PYDANTIC_ERROR[kind]}"
    message = message.replace("Input should be", "expected a number" if "_than" in kind else "expected")
    return f"{message[:1].lower()}{message[1:]}, got {reprlib.repr(details['input'])}"


@cache
def _pydantic_adapter(kind: type[Any]) -> TypeAdapter[Any]:
    return TypeAdapter(kind)
