"""Which of the user's Python files may run, and which functions: those that the user named, not those that data names.

    a program of the user's own       whatever it names
    a command                         files that stand on the command line; all with --trust
    what data says (`named_by_data`)  nothing, unless the user trusts it

The state is one for the process: what a command reads may be used in any of its threads.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path

from geartrain.common.errors import ConfigurationError


@dataclass(frozen=True)
class _Policy:
    """`files` may run, None: all that are asked for. With `everything` the rest may, too, and `tell` says so first."""

    files: frozenset[Path] | None = None
    everything: bool = False
    tell: Callable[[str], None] = print


_policy = _Policy()


def check_may_run(what: str, file: Path | None = None) -> None:
    """ConfigurationError if code was named by data and the user has not said that it may run.

    Args:
        what: names the code, for messages.
        file: where it stands; None for a function that is named by its module.
    """
    policy = _policy
    if file is not None and (policy.files is None or file.resolve() in policy.files):
        return
    if not policy.everything:
        raise ConfigurationError(
            f"{what} would be run because a file that was read names it; read it, and add --trust if it may"
        )
    policy.tell(f"runs {what}, which a file names")


@contextmanager
def command_line(words: Sequence[str], tell: Callable[[str], None]) -> Iterator[None]:
    """While open, only files that stand in these words may run."""
    with _changed(replace(_policy, files=frozenset(_files(words)), tell=tell)):
        yield


@contextmanager
def named_by_data() -> Iterator[None]:
    """While open, what is asked for comes from data, whoever runs the program."""
    with _changed(replace(_policy, files=_policy.files or frozenset())):
        yield


@contextmanager
def trusting(yes: bool = True) -> Iterator[None]:
    """While open, the user trusts what data names, if `yes`."""
    with _changed(replace(_policy, everything=_policy.everything or yes)):
        yield


@contextmanager
def _changed(policy: _Policy) -> Iterator[None]:
    global _policy
    before, _policy = _policy, policy
    try:
        yield
    finally:
        _policy = before


def _files(words: Sequence[str]) -> Iterator[Path]:
    """Python files before a colon, as in --strategies=mine.py:Mine,other.py:Other; lists and options begin anew."""
    for word in words:
        begins = [0, *(place + 1 for place, sign in enumerate(word) if sign in ",=")]
        end = word.find(".py:")
        while end >= 0:
            for begin in begins:
                if begin < end:
                    with suppress(OSError, ValueError, RuntimeError):  # no file can have that name
                        yield Path(word[begin : end + 3]).resolve()
            end = word.find(".py:", end + 1)
