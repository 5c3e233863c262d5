"""The exceptions that geartrain raises.

    GeartrainError
    ├── ConfigurationError              invalid input, detected before anything runs
    │   ├── UnitError                   missing or wrong unit (also a ValueError)
    │   ├── UnknownNameError            unknown strategy, preset, task, ... (also a ValueError)
    │   ├── ClusterError                invalid cluster file or value
    │   ├── PlacementError              too few devices or nodes
    │   ├── StrategyError               invalid strategy string or option (also a ValueError)
    │   │   └── IncompatibleComponents  strategy components that cannot be combined
    │   ├── TaskError                   unusable task, batch size or output folder
    │   │   └── UntraceableTaskError    task that can be trained but not predicted
    │   └── InsufficientMemoryError     no plan fits in device memory
    └── RunError                        failure while ranks were running; has rank and step if known
        ├── DeadlockError               no rank can continue
        ├── CollectiveMismatch          ranks disagree on a collective's kind, shapes, dtypes or order
        ├── RankFailed                  a rank raised, exited early or was killed
        ├── NonFiniteLossError          a loss became NaN or infinite
        └── OutputError                 a file could not be written

Each message states what was wrong, what was expected, and how to fix it.
"""

from __future__ import annotations

import difflib
import re
from collections.abc import Iterable
from typing import Any

from geartrain.common.invite_redaction import redact_invites
from geartrain.common.options import Option

_MAX_LISTED_NAMES = 32
_NUM_SIMILAR_NAMES = 8


class GeartrainError(Exception):
    """Base class for all geartrain exceptions.

    Args:
        message: What was wrong, what was expected, and how to fix it. With `values`, it is a template for
            `str.format`, so text from the user belongs in `values`.
        values: The values of the template's fields. Each `Option` among them is shown as a Python argument or as a
            flag, depending on who reads the message.

    Example:
        >>> print(ConfigurationError("{} applies only to {}", Option("compile"), Option("engine", "real")))
        compile applies only to engine="real"
    """

    def __init__(self, message: str, *values: object) -> None:
        super().__init__(message, *values)

    @property
    def options(self) -> tuple[Option, ...]:
        """The options that the message names."""
        return tuple(value for value in self.args[1:] if isinstance(value, Option))

    def __str__(self) -> str:
        # Formatted late, since a worker process that raises the error does not know who will read it.
        message, *values = self.args
        text = str(message)
        if values:
            text = text.format(*values)
        return redact_invites(text)  # errors quote their input, and an invite can be pasted in the wrong place


class ConfigurationError(GeartrainError):
    """Raised for invalid user input, before anything has run."""


class FormatVersionError(ConfigurationError):
    """Raised for a checkpoint or other stored data whose format this release cannot read, such as a newer one."""


class UnitError(ConfigurationError, ValueError):
    """Raised when a quantity has a missing or wrong unit."""


class UnknownNameError(ConfigurationError, ValueError):
    """Raised when a lookup by name fails. The message suggests the closest match.

    It lists all valid names, or the most similar ones if there are many. Forms such as "hf:ID" are always listed.

    Args:
        kind: The kind of object looked up, e.g. "strategy" or "option of task 'digits'". A part that starts with
            "of" or "in" follows the name in the message.
        given: The requested name.
        known: The valid names.
        advice: Replaces the suggestions, if the caller has better ones than similar spellings.
    """

    def __init__(self, kind: str, given: str, known: Iterable[str], advice: str | None = None) -> None:
        names = sorted(known)
        self.kind = kind
        self.given = given
        self.known = tuple(names)
        self._advice = advice
        suggestion = closest_name(given, names)
        hint = f"; did you mean {suggestion!r}?" if suggestion else ""
        if advice is not None:
            hint = ""
        elif given.endswith(".py"):
            hint = ""
            advice = f"to use a definition in that file, add its name: {given}:NAME"
        elif len(names) > _MAX_LISTED_NAMES:
            similar = _similar_names(given, names, _NUM_SIMILAR_NAMES, cutoff=0)
            forms = [name for name in names if ":" in name and name.rpartition(":")[2].isupper()]
            advice = f"most similar: {', '.join(name for name in similar if name not in forms)}"
            if forms:
                advice += f"\n  or give {' or '.join(forms)}"
        else:
            advice = f"known: {', '.join(names) or 'none'}"
        noun, *scope = re.split(r"(?= of | in )", kind, maxsplit=1)
        super().__init__(f"unknown {noun} {given!r}{''.join(scope)}{hint}\n  {advice}")

    def __reduce__(self) -> tuple[type[UnknownNameError], tuple[str, str, tuple[str, ...], str | None]]:
        return (UnknownNameError, (self.kind, self.given, self.known, self._advice))


class ClusterError(ConfigurationError):
    """Raised for an invalid cluster file or value."""


class PlacementError(ConfigurationError):
    """Raised when the cluster has too few devices or nodes for the requested ranks."""


class StrategyError(ConfigurationError, ValueError):
    """Raised for an invalid strategy string or option."""


class NeedsFixedJobError(StrategyError):
    """Raised for a training that cannot be an elastic job. `geartrain train --pool` then starts a fixed one."""


class IncompatibleComponents(StrategyError):
    """Raised when components of a strategy cannot be combined. The message lists those that can."""


class TaskError(ConfigurationError):
    """Raised for an unusable task, batch size or output folder."""


class UntraceableTaskError(TaskError):
    """Raised when a task's training step cannot be traced, so its performance cannot be predicted.

    The task can still be trained.
    """


class InsufficientMemoryError(ConfigurationError):
    """Raised when a search finds no training configuration that fits in device memory.

    Args:
        message: Names the largest memory consumer and possible remedies.
        required_bytes: Memory that the simplest strategy needs.
        available_bytes: Capacity of the device that it is needed on.
    """

    def __init__(self, message: str, *, required_bytes: int, available_bytes: int) -> None:
        super().__init__(message)
        self.required_bytes = required_bytes
        self.available_bytes = available_bytes

    def __reduce__(self) -> tuple[Any, ...]:
        return (_rebuild_memory_error, (str(self), self.required_bytes, self.available_bytes))


def _rebuild_memory_error(message: str, required_bytes: int, available_bytes: int) -> InsufficientMemoryError:
    return InsufficientMemoryError(message, required_bytes=required_bytes, available_bytes=available_bytes)


class NodeRefusedError(ConfigurationError):
    """Raised when an elastic job does not accept a node, such as one with another recipe or a second main node."""


class RunError(GeartrainError):
    """Raised for a failure while ranks are running.

    Args:
        message: Describes the failure and how to fix it.
        rank: The rank that failed, if known.
        step: The step that this rank was in, if known.

    Attributes:
        record: The `RunRecord` up to the failure, if the engine kept one.
    """

    def __init__(self, message: str, *values: object, rank: int | None = None, step: int | None = None) -> None:
        super().__init__(message, *values)
        self.rank = rank
        self.step = step
        self.record: object | None = None


class DeadlockError(RunError):
    """Raised when no rank can continue. The message shows where each rank is blocked, and on what."""


class CollectiveMismatch(RunError):
    """Raised when ranks disagree on the kind, shapes, dtypes or order of a collective."""


class RankFailed(RunError):
    """A rank raised, exited early or was killed."""


class NonFiniteLossError(RunError):
    """A loss became NaN or infinite, or the weights or optimizer state that were about to be saved."""


class PreemptedError(RunError):
    """Raised when SIGTERM or SIGUSR1 ended a training. `step` is that of the checkpoint saved for it, if any."""


class OutputError(RunError):
    """Raised when a file cannot be written during a run: the disk is full, or the folder missing or read-only."""


def closest_name(given: str, known: Iterable[str]) -> str | None:
    """Return the name in `known` that is most similar to `given`, or None if none is close."""
    matches = _similar_names(given, known, 1, cutoff=0.5)
    return matches[0] if matches else None


def _similar_names(given: str, known: Iterable[str], count: int, cutoff: float) -> list[str]:
    """Return up to `count` names, most similar first. Case is ignored."""
    by_lowercase = {name.lower(): name for name in known}
    return [by_lowercase[match] for match in difflib.get_close_matches(given.lower(), by_lowercase, count, cutoff)]


def safe_str(error: BaseException) -> str:
    """Return `str(error)`, or a placeholder if that raises."""
    try:
        return str(error)
    except Exception as fault:
        return f"(its message cannot be formatted: {type(fault).__name__})"


def describe_error(error: BaseException) -> str:
    """Return an exception as one line, such as for the log of another machine."""
    message = str(error).partition("\n")[0]
    return f"{type(error).__name__}: {message}" if message else type(error).__name__
