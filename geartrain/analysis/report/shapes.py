"""What files of a run must look like, as far as a page draws it: types and ranges, checked before anything is drawn.

What a file does not say may be missing; what it says must be of its kind. Keys that are not here are left as they are.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Annotated, Any

from pydantic import Field

from geartrain.common.resource_limits import MOST

Amount = Annotated[float, Field(ge=0, le=1e30)]
"""Seconds, bytes or a count."""

Rank = Annotated[int, Field(ge=0, le=MOST)]


@dataclass(frozen=True, kw_only=True)
class RankFile:
    """A rank's row in run.json."""

    rank: Rank | None = None
    role: str = "worker"
    time: Amount | None = None
    compute: Amount | None = None
    exposed_communication: Amount | None = None
    wait: Amount | None = None
    bytes_sent: Amount | None = None


@dataclass(frozen=True, kw_only=True)
class RunFile:
    """run.json."""

    summary: dict[str, Any] | None = None
    config: dict[str, Any] | None = None
    versions: dict[str, str] | None = None
    closed_form: dict[str, Any] | None = None
    files: dict[str, str] | None = None
    ranks: tuple[RankFile, ...] = ()
    waits: tuple[tuple[Rank, Rank | None, Amount], ...] = ()
    link_bytes: dict[str, Amount] | None = None
    sentence: str | None = None


@dataclass(frozen=True, slots=True)
class EventFile:
    """An event of trace.json.gz; microseconds."""

    ph: str
    name: str = ""
    pid: Rank = 0
    tid: Rank = 0
    ts: Amount = 0.0
    dur: Amount = 0.0
    args: dict[str, Any] = field(default_factory=dict)


@dataclass(frozen=True)
class TraceFile:
    """trace.json.gz."""

    traceEvents: tuple[EventFile, ...] = ()  # the name that Chrome's format has
