"""Makes the CLI robust to invalid terminal sizes, limited encodings and unwritable output."""

from __future__ import annotations

import io
import os
import sys

_TERMINAL_SIZE_VARS = ("COLUMNS", "LINES", "TERMINAL_WIDTH")
_MIN_SIZE, _MAX_SIZE = 20, 10_000  # the narrowest readable and the widest plausible terminal


def unset_invalid_terminal_sizes() -> None:
    """Remove terminal size variables with implausible values, such as zero or a billion columns."""
    for name in _TERMINAL_SIZE_VARS:
        value = os.environ.get(name, "")
        if value and not (value.isascii() and value.isdigit() and _MIN_SIZE <= int(value[:9]) <= _MAX_SIZE):
            del os.environ[name]


def escape_unencodable_output() -> None:
    """Make stdout print backslash escapes for characters that it cannot encode."""
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(errors="backslashreplace")


def flush_stdout() -> None:
    """Flush stdout. On `OSError`, redirect it to the null device so that exit does not retry, and re-raise."""
    try:
        sys.stdout.flush()
    except OSError:
        devnull = os.open(os.devnull, os.O_WRONLY)
        os.dup2(devnull, sys.stdout.fileno())
        os.close(devnull)
        raise
