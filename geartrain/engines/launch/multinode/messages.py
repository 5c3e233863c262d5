"""What the coordinator and the slots say to each other."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from geartrain.engines.launch.rank_process import Job
from geartrain.engines.launch.watchdog.heartbeat import Beat

# --- to a slot ----------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Start:
    """Start a rank's process, which gets a number that no other has.

    Attributes:
        told: the variables that torchrun would set.
        prefix: stands before each line that it prints.
    """

    process: int
    rank: int
    job: Job
    told: Mapping[str, str]
    prefix: str


@dataclass(frozen=True)
class Send:
    """Send a signal to a process."""

    process: int
    number: int


@dataclass(frozen=True)
class AskClock:
    """Say what the monotonic clock shows."""


@dataclass(frozen=True)
class Finish:
    """The command has ended; `result` is a pickled `Result`."""

    result: bytes


@dataclass(frozen=True)
class Result:
    """What the command returned, or the error that it raised, in words."""

    value: Any = None
    error: str | None = None


# --- from a slot --------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Clock:
    """What a slot's monotonic clock shows."""

    seconds: float


@dataclass(frozen=True)
class Printed:
    """Bytes that a rank wrote to its standard output (1) or error (2)."""

    stream: int
    data: bytes


@dataclass(frozen=True)
class Left:
    """What a rank has left in its folder since the last time."""

    process: int
    step: int
    beat: Beat | None
    files: Mapping[str, bytes] = field(repr=False)


@dataclass(frozen=True)
class Ended:
    """A process has ended, and all that it left was handed on."""

    process: int
    status: int
