"""Rewrites command-line flags in error messages as keyword arguments for Python callers.

--checkpoint-every needs a folder to write to       on the command line
checkpoint_every needs a folder to write to         from Python
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from geartrain.common.errors import GeartrainError

_CLI_FLAG_PATTERN = re.compile(r"(?<![\w-])--([a-z]+(?:-[a-z]+)*)")
_ARGUMENT_BY_FLAG = {"ranks": "workers", "overwrite": "overwrite=True", "resume": "resume=True", "details": "details()"}

_in_cli: ContextVar[bool] = ContextVar("flags_known", default=False)


@contextmanager
def keep_flag_names_in_errors() -> Iterator[None]:
    """Keep flag names in error messages while a CLI command runs."""
    token = _in_cli.set(True)
    try:
        yield
    finally:
        _in_cli.reset(token)


@contextmanager
def use_argument_names_in_errors() -> Iterator[None]:
    """Replace flags with argument names in errors raised inside. Works as a context manager or decorator."""
    try:
        yield
    except GeartrainError as error:
        if not _in_cli.get():
            error.args = (cli_flags_to_python_names(str(error)), *error.args[1:])
        raise


def cli_flags_to_python_names(text: str) -> str:
    """Replace flags such as `--checkpoint-every` in `text` with argument names such as `checkpoint_every`."""

    def argument(flag: re.Match[str]) -> str:
        name = flag[1].replace("-", "_")
        return _ARGUMENT_BY_FLAG.get(name, name)

    return _CLI_FLAG_PATTERN.sub(argument, text)
