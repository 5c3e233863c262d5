"""Files that a user names: read in one place, so that every kind of them fails alike and is known by its content.

    read_text(path, "cluster file", ClusterError)
    read_toml(path, ...), read_json(path, ...)      the same, parsed
    with noted() as files: ...                      path -> fingerprint of the files that `note` was told of inside

A file that is missing, no regular file, too large, no UTF-8, no TOML or JSON, nested too deeply, or that holds a number
which is not finite ends in the error that the caller names, never in one of Python's.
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

_Kind = TypeVar("_Kind")

MOST_BYTES = 2**22
"""Of a file that a person writes; a matrix of wires between 400 nodes has as much (chosen)."""

_noted: ContextVar[dict[str, str] | None] = ContextVar("noted", default=None)


@contextmanager
def noted() -> Iterator[dict[str, str]]:
    """Collects what `note` is told inside: path, as it was given -> fingerprint of the content."""
    files: dict[str, str] = {}
    token = _noted.set(files)
    try:
        yield files
    finally:
        _noted.reset(token)


def note(path: str | Path) -> None:
    """Note a file whose content decides how a run goes, and that no configuration repeats: code, prices, shapes."""
    files = _noted.get()
    if files is not None:
        files[str(path)] = fingerprint(Path(path))


def fingerprint(path: Path) -> str:
    """By which the content of a file is known again; "" for one that cannot be read."""
    try:
        return hashlib.sha256(path.read_bytes()).hexdigest()[:32]
    except OSError:
        return ""


def read_bytes(path: str | Path, what: str, error: type[ConfigurationError], most: int = MOST_BYTES) -> bytes:
    """The content of a regular file of at most so many bytes; `error` when there is none that can be read.

    Args:
        path: as the user gave it.
        what: such a file is called, for messages, like "cluster file".
    """
    where = f"{what} {str(path)!r}"
    try:
        status = Path(path).stat()
        if not stat.S_ISREG(status.st_mode):
            kind = "a folder" if stat.S_ISDIR(status.st_mode) else "no regular file"
            raise error(f"cannot read {where}: it is {kind}; give the path of a file")
        if status.st_size > most:
            raise error(f"cannot read {where}: it has {status.st_size:,} bytes, and such a file has at most {most:,}")
        return Path(path).read_bytes()
    except ConfigurationError:  # ours, which may be a ValueError, too
        raise
    except (OSError, ValueError) as problem:  # ValueError: a path with a zero byte in it
        reason = getattr(problem, "strerror", None) or problem
        raise error(f"cannot read {where}: {reason}") from problem


def read_text(path: str | Path, what: str, error: type[ConfigurationError], most: int = MOST_BYTES) -> str:
    """The text of a file; arguments and errors as for `read_bytes`."""
    try:
        return read_bytes(path, what, error, most).decode("utf-8")
    except UnicodeDecodeError as problem:
        raise error(f"{what} {str(path)!r} is not UTF-8 text: {problem.reason} at byte {problem.start}") from problem


def read_toml(path: str | Path, what: str, error: type[ConfigurationError]) -> dict[str, Any]:
    """The table in a TOML file; arguments and errors as for `read_bytes`."""
    return parse_toml(read_text(path, what, error), str(path), error)


def parse_toml(text: str, where: str, error: type[ConfigurationError]) -> dict[str, Any]:
    """The table that a text holds; `where` is named in the error."""
    try:
        return tomllib.loads(text)
    except RecursionError:
        raise error(f"{where} cannot be read as TOML: it is nested too deeply") from None
    except ValueError as problem:
        raise error(f"{where} is not valid TOML: {problem}") from problem


def read_json(path: str | Path, what: str, error: type[ConfigurationError], most: int = MOST_BYTES) -> Any:
    """The value in a JSON file, all of its numbers finite; arguments and errors as for `read_bytes`."""
    return parse_json(read_text(path, what, error, most), repr(str(path)), what, error)


def parse_json(text: str, where: str, what: str, error: type[ConfigurationError]) -> Any:
    """The value that a text holds; `where` and `what` are named in the error."""
    try:
        return json.loads(text, parse_int=_whole, parse_float=_finite, parse_constant=_finite)
    except RecursionError:
        raise error(f"{where} is not a valid {what}: it is nested too deeply") from None
    except ValueError as problem:
        raise error(f"{where} is not a valid {what}: it is not JSON: {problem}") from problem


def _finite(text: str) -> float:
    value = float(text)
    if not math.isfinite(value):
        raise ValueError(f"{text} is not a finite number")
    return value


def _whole(text: str) -> int:
    if len(text) > 20:
        raise ValueError(f"{text[:20]}... is too large a number")
    return int(text)


# --- plain values as what they stand for -----------------------------------------------------------------------------


def checked(kind: type[_Kind], data: Any, where: str, what: str, error: type[ConfigurationError]) -> _Kind:
    """Plain values as a dataclass, every field of its type; else the error names the first one that is not.

    Args:
        where: they come from, for messages.
        what: they should be, like "table of times".
    """
    try:
        found: _Kind = _adapter(kind).validate_python(data)  # type: ignore[arg-type]  # a class can be hashed
    except ValidationError as problem:
        first = problem.errors()[0]
        place = "".join(f"[{part}]" if isinstance(part, int) else f".{part}" for part in first["loc"]).lstrip(".")
        message = first["msg"][:1].lower() + first["msg"][1:]
        if first["type"] == "dataclass_type":
            message = "expected an object with named values"
        raise error(f"{where} is not a valid {what}: {f'{place}: ' if place else ''}{message}") from problem
    except GeartrainError as problem:  # of a class that checks its own values
        raise error(f"{where} is not a valid {what}: {problem}") from problem
    return found


@cache
def _adapter(kind: type[Any]) -> TypeAdapter[Any]:
    return TypeAdapter(kind)
