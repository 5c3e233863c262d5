"""The log entry of an injected fault."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True, kw_only=True)
class FaultEvent:
    """An injected fault that occurred during a run.

    Attributes:
        begin, end: Seconds on the run's clock. `end` is infinite for a permanent fault.
        what: Action as written in the cluster file, e.g. "slows to 0.3 for 10 s".
        where: Affected node or link, e.g. "node-3".
        ranks: Affected ranks, if the fault names nodes.
    """

    begin: float
    end: float
    what: str
    where: str
    ranks: tuple[int, ...]
