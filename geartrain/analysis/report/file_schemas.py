"""Schemas that check the types and ranges in a run's files before the report uses them.

Missing keys get their defaults, and unknown keys are ignored.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Annotated, Any

from pydantic import Field

from geartrain.common.resource_limits import MAX_INT_OPTION

NonNegative = Annotated[float, Field(ge=0, le=1e30)]
"""A non-negative number of seconds, bytes or items."""

RankIndex = Annotated[int, Field(ge=0, le=MAX_INT_OPTION)]


@dataclass(frozen=True, kw_only=True)
class RankSchema:
    """Schema of one rank's totals in run.json."""

    rank: RankIndex | None = None
    role: str = "worker"
    time: NonNegative | None = None
    compute: NonNegative | None = None
    exposed_communication: NonNegative | None = None
    wait: NonNegative | None = None
    bytes_sent: NonNegative | None = None


@dataclass(frozen=True, kw_only=True)
class RunSchema:
    """Schema of run.json."""

    summary: dict[str, Any] | None = None
    config: dict[str, Any] | None = None
    versions: dict[str, str] | None = None
    closed_form: dict[str, Any] | None = None
    files: dict[str, str] | None = None
    ranks: tuple[RankSchema, ...] = ()
    waits: tuple[tuple[RankIndex, RankIndex | None, NonNegative], ...] = ()
    link_bytes: dict[str, NonNegative] | None = None
    sentence: str | None = None


@dataclass(frozen=True, slots=True)
class TraceEventSchema:
    """Schema of one event in trace.json.gz. Times are in microseconds."""

    ph: str
    name: str = ""
    pid: RankIndex = 0
    tid: RankIndex = 0
    ts: NonNegative = 0.0
    dur: NonNegative = 0.0
    args: dict[str, Any] = field(default_factory=dict)


@dataclass(frozen=True)
class TraceSchema:
    """Schema of trace.json.gz."""

    traceEvents: tuple[TraceEventSchema, ...] = ()  # named by the Chrome trace format
