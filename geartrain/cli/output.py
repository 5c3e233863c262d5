"""CLI output helpers. Results go to stdout; progress and errors go to stderr."""

from __future__ import annotations

import io
import json
import os
import re
import sys
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import IO, TYPE_CHECKING, Any, Protocol

from rich.console import Console
from rich.text import Text

from geartrain.common.errors import GeartrainError, OutputError, TaskError
from geartrain.common.terminal_text import escape_control_characters, wrap_text

if TYPE_CHECKING:
    from geartrain.common.result import DisplayItem


_TERMINAL_SIZE_VARS = ("COLUMNS", "LINES", "TERMINAL_WIDTH")
# the narrowest readable and the widest plausible terminal
_MIN_TERMINAL_SIZE = 20
_MAX_TERMINAL_SIZE = 10_000


class _Printable(Protocol):
    def display_items(self, details: bool = False) -> Iterator[DisplayItem]: ...

    def as_json(self) -> Any: ...


class _EscapingConsole(Console):
    """A console that escapes control characters, so that names read from files cannot manipulate the terminal."""

    def render_str(self, text: str, **options: Any) -> Text:
        return super().render_str(escape_control_characters(text), **options)

    def on_broken_pipe(self) -> None:
        # Rich would exit here. But `predict --plot FILE | head -1` has yet to write its file.
        _discard_output(self.file)


def _discard_output(stream: IO[str]) -> None:
    """Redirect a stream to the null device, including what it still buffers."""
    devnull = os.open(os.devnull, os.O_WRONLY)
    os.dup2(devnull, stream.fileno())
    os.close(devnull)


def stdout_console() -> Console:
    """Return a console for human-readable results on stdout."""
    return _EscapingConsole(highlight=False, emoji=False)


def stderr_console() -> Console:
    """Return a console for progress and errors on stderr."""
    return _EscapingConsole(stderr=True, highlight=False, emoji=False)


def print_text(text: str, style: str | None = None) -> None:
    """Print part of a result on stdout, wrapped to 80 columns."""
    stdout_console().print(wrap_text(text), style=style, markup=False, soft_wrap=True)


def print_error(error: Exception) -> None:
    """Print an error in red on stderr, without interpreting markup. Only another library's error needs its class."""
    problem = str(error) if isinstance(error, GeartrainError) else f"{type(error).__name__}: {error}"
    message = "\n".join([problem, *getattr(error, "__notes__", ())])
    with suppress(OSError):  # source locations become relative to the working directory, if that still exists
        message = re.sub(rf"(?<= ){re.escape(os.getcwd() + os.sep)}(?=\S+:\d+ in )", "", message)
    stderr_console().print(wrap_text(message), style="red", markup=False, soft_wrap=True)


def print_notes(*lines: str) -> None:
    """Print informational lines on stderr."""
    for line in lines:
        stderr_console().print(wrap_text(line), style="dim", markup=False, soft_wrap=True)


@contextmanager
def print_warnings_plainly() -> Iterator[None]:
    """Print Python warnings on stderr without their source location, which means nothing to a CLI user."""
    with warnings.catch_warnings():
        warnings.showwarning = lambda message, *_, **__: print_notes(f"warning: {message}")
        yield


@contextmanager
def format_own_warnings_plainly() -> Iterator[None]:
    """Leave the source location out of geartrain's warnings. Those of a user's script keep theirs."""
    module: Any = warnings
    original = warnings.formatwarning
    package = os.path.dirname(os.path.dirname(__file__)) + os.sep

    def format_warning(message: Any, category: Any, filename: str, lineno: int, line: str | None = None) -> str:
        if filename.startswith(package):
            return wrap_text(f"warning: {message}") + "\n"
        return original(message, category, filename, lineno, line)

    module.formatwarning = format_warning
    try:
        yield
    finally:
        module.formatwarning = original


def try_write(write: Callable[[], object]) -> bool:
    """Call `write` and return whether it succeeded. Output errors are printed rather than raised."""
    try:
        with print_warnings_plainly():
            write()
    except (OutputError, TaskError) as error:
        print_error(error)
        return False
    return True


def print_json(value: Any) -> None:
    """Print `value` as JSON on stdout."""
    from geartrain.core.trace.run_files import to_jsonable  # imports NumPy, which text output does not need

    try:
        json.dump(to_jsonable(value), sys.stdout, indent=2, allow_nan=False)
        sys.stdout.write("\n")
        sys.stdout.flush()
    except BrokenPipeError:
        _discard_output(sys.stdout)


def print_result(result: _Printable, as_json: bool, details: bool) -> None:
    """Print a result on stdout, as text or as what its `as_json` method returns."""
    from geartrain.common.result import print_display_items

    if as_json:
        print_json(result.as_json())
    else:
        print_display_items(stdout_console(), result.display_items(details))


def unset_invalid_terminal_sizes() -> None:
    """Remove terminal size variables with implausible values, such as zero or a billion columns."""
    for name in _TERMINAL_SIZE_VARS:
        value = os.environ.get(name, "")
        if value and not (
            value.isascii() and value.isdigit() and _MIN_TERMINAL_SIZE <= int(value[:9]) <= _MAX_TERMINAL_SIZE
        ):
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
        _discard_output(sys.stdout)
        raise


@contextmanager
def output_to_stderr() -> Iterator[None]:
    """Redirect stdout to stderr for this process and its children."""
    sys.stdout.flush()
    saved_fd = os.dup(1)
    saved_stdout = sys.stdout
    sys.stdout = sys.stderr
    try:
        os.dup2(2, 1)
        yield
    finally:
        sys.stdout = saved_stdout
        os.dup2(saved_fd, 1)
        os.close(saved_fd)
