"""Names an option in a message the way its reader would write it: as a Python argument, or as a flag."""

from __future__ import annotations

import os
import shlex
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

# In the environment, because the threads and worker processes of a command write messages too.
_COMMAND_LINE_VARIABLE = "GEARTRAIN_COMMAND_LINE"

RESULT_METHODS = {"details": "details()", "json": "as_json()"}
"""The flags that choose how a result is printed. In Python, they are methods of the result."""


@dataclass(frozen=True)
class Placeholder:
    """A value that the reader has to fill in, such as `DIR`."""

    label: str


@dataclass(frozen=True)
class Option:
    """An argument of a public function, which is also a flag of the command that calls it.

    `str` gives the argument, or the flag while a command is running.

    Args:
        name: The name of the Python argument.
        value: The value to show, or None for the bare name. True and False are switches on the command line.

    Example:
        >>> option = Option("log_every", 3)
        >>> option.as_argument(), option.as_flag()
        ('log_every=3', '--log-every 3')
    """

    name: str
    value: object = None

    def as_argument(self) -> str:
        """Return the option as it is written in a Python call."""
        if self.name in RESULT_METHODS:
            return RESULT_METHODS[self.name]
        if self.value is None:
            return self.name
        if isinstance(self.value, Placeholder):
            return f"{self.name}=..."
        if isinstance(self.value, str | os.PathLike):
            return f'{self.name}="{self.value}"'
        if isinstance(self.value, tuple):
            return f"{self.name}={list(self.value)}"
        return f"{self.name}={self.value}"

    def as_flag(self) -> str:
        """Return the option as it is written on the command line."""
        flag = self.name.replace("_", "-")
        if self.value is None or self.value is True:
            return f"--{flag}"
        if self.value is False:
            return f"--no-{flag}"
        if isinstance(self.value, Placeholder):
            return f"--{flag} {self.value.label}"
        if isinstance(self.value, list | tuple):
            items = ",".join(str(item) for item in self.value)
            return f"--{flag} {shlex.quote(items)}"
        return f"--{flag} {shlex.quote(str(self.value))}"

    def __str__(self) -> str:
        if on_command_line():
            return self.as_flag()
        return self.as_argument()


def join_options(options: Iterable[Option]) -> str:
    """Return options as they are written one after another, in a Python call or on the command line."""
    separator = " " if on_command_line() else ", "
    return separator.join(str(option) for option in options)


def on_command_line() -> bool:
    """Return whether messages are written for a user of the command line."""
    return _COMMAND_LINE_VARIABLE in os.environ


@contextmanager
def options_as_flags() -> Iterator[None]:
    """Write every `Option` as a flag inside this block. Only the command line uses this."""
    if on_command_line():
        yield
        return
    os.environ[_COMMAND_LINE_VARIABLE] = "1"
    try:
        yield
    finally:
        os.environ.pop(_COMMAND_LINE_VARIABLE, None)
