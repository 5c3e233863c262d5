"""Decides which Python files may be executed, so that opening a saved run cannot run arbitrary code.

Code that the user passes directly is trusted. Code that a configuration or result file refers to is not.

    Python API                     any file that the caller names
    CLI                            files on the command line; any file with --trust
    data files                     nothing, unless the user trusts them (see `treat_code_as_untrusted`)

The policy is process-wide, because data that a command reads may be used in any of its threads.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from geartrain.common.errors import ConfigurationError
from geartrain.common.options import Option


@dataclass(frozen=True)
class _TrustPolicy:
    """Specifies which Python files may be executed.

    Attributes:
        allowed_files: Files that may run, or None for any file.
        trust_all: Also allow all other code, after announcing it through `notify`.
        reads_saved_data: Whether the names being resolved come from a data file rather than from the user.
    """

    allowed_files: frozenset[Path] | None = None
    trust_all: bool = False
    reads_saved_data: bool = False
    notify: Callable[[str], None] = print


_active_trust_policy = _TrustPolicy()


def check_code_trusted(description: str, file: Path | None = None) -> None:
    """Raise `ConfigurationError` before running code that a data file refers to, unless the user has allowed it.

    Args:
        description: Names the code in messages.
        file: The file that contains the code, or None for a function given by module name.
    """
    policy = _active_trust_policy
    if file is not None and (policy.allowed_files is None or file.resolve() in policy.allowed_files):
        return
    if not policy.trust_all:
        raise ConfigurationError(
            "an input file asks to run {}; review it, and pass {} to allow this", description, Option("trust", True)
        )
    policy.notify(f"running {description}, as an input file requests")


def check_download_trusted(description: str) -> None:
    """Raise `ConfigurationError` before a download that a data file asks for, unless the user has allowed it."""
    if _active_trust_policy.reads_saved_data:
        check_code_trusted(f"a download of {description}")


@contextmanager
def trust_command_line_scripts(args: Sequence[str], notify: Callable[[str], None]) -> Iterator[None]:
    """Allow only the Python files named in the command-line `args` to run inside this block."""
    with _change_trust_policy(allowed_files=frozenset(_python_files_in_args(args)), notify=notify):
        yield


@contextmanager
def treat_code_as_untrusted() -> Iterator[None]:
    """Refuse to run Python files inside this block unless the user has allowed them, for example with `--trust`.

    Use it where the file paths come from saved data rather than from the user.
    """
    with _change_trust_policy(allowed_files=_active_trust_policy.allowed_files or frozenset(), reads_saved_data=True):
        yield


@contextmanager
def allow_code_from_data_files(enabled: bool = True) -> Iterator[None]:
    """If `enabled`, allow running Python code referenced by configuration or result files inside this block."""
    with _change_trust_policy(trust_all=_active_trust_policy.trust_all or enabled):
        yield


@contextmanager
def _change_trust_policy(**changes: Any) -> Iterator[None]:
    global _active_trust_policy
    previous = _active_trust_policy
    _active_trust_policy = replace(previous, **changes)
    try:
        yield
    finally:
        _active_trust_policy = previous


def _python_files_in_args(args: Sequence[str]) -> Iterator[Path]:
    """Yield the candidate Python file paths in arguments like `--strategies=mine.py:Mine,other.py:Other`."""
    for arg in args:
        begins = [0, *(index + 1 for index, char in enumerate(arg) if char in ",=")]
        end = arg.find(".py:")
        while end >= 0:
            for begin in begins:
                if begin < end:
                    with suppress(OSError, ValueError, RuntimeError):  # not a valid path
                        yield Path(arg[begin : end + 3]).resolve()
            end = arg.find(".py:", end + 1)
