"""The limit on the trace of a long training. Past it, a rank logs only its steps, with their losses.

A rank cannot summarize its own trace, because waits follow from the logs of all ranks. Keeping the first part, and not
the last, lets checkpoints append to their saved logs.
"""

from __future__ import annotations

from dataclasses import replace

from geartrain.core.trace.rank_log import RankLog, RunRecord

MAX_TRACE_ENTRIES = 100_000
"""Number of operations, waits, spans and steps of one rank after which its trace ends."""

TRACE_END_SPAN = "end of the trace"
"""Name of the empty span that marks that moment. As a span, it survives checkpoints."""


def traced_part(record: RunRecord) -> RunRecord:
    """Return `record` up to the first end of a rank's trace, or `record` itself if all traces are complete.

    Later steps would seem to have no communication, so times and traffic must be computed from this part.
    """
    ends = []
    for log in record.logs:
        ends += [span.begin for span in log.spans if span.name == TRACE_END_SPAN]
    if not ends:
        return record
    return replace(record, logs=[_log_until(log, min(ends)) for log in record.logs])


def _log_until(log: RankLog, end: float) -> RankLog:
    return replace(
        log,
        ops=[op for op in log.ops if op.posted <= end],
        blocked=[replace(wait, end=min(wait.end, end)) for wait in log.blocked if wait.begin <= end],
        spans=[span for span in log.spans if span.end <= end],
        steps=[step for step in log.steps if step.begin <= step.end <= end],
        end=min(log.end, end),
    )
