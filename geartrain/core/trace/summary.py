"""Summary of a run: plain data for `--json`, and a one-sentence diagnosis."""

from __future__ import annotations

from collections import defaultdict
from typing import Any

from geartrain.common.units import format_time
from geartrain.core.trace.rank_log import RunRecord
from geartrain.core.trace.time_breakdown import RankBreakdown, RunBreakdown, stall_label

_TIE_TOLERANCE = 0.01  # ranks that end within this fraction of the run time are tied for last


def summarise(record: RunRecord, breakdown: RunBreakdown) -> dict[str, Any]:
    """Summarize a run in SI units. `time` is when the last rank ended, in virtual time if simulated."""
    slowest = _slowest_rank(breakdown)
    lost = [f"Rank {rank} {cause}; the others continued." for rank, cause in record.lost.items()]
    return {
        "engine": record.engine,
        "virtual": record.virtual,
        "time": max((rank.total.time for rank in breakdown.ranks), default=0.0),
        "wall": record.wall,
        "interrupted": record.interrupted,
        "lost": {str(rank): cause for rank, cause in record.lost.items()},
        "ranks": [_rank_summary(rank) for rank in breakdown.ranks],
        "slowest": _stall_reasons(breakdown, slowest) if slowest else None,
        "sentence": " ".join([*lost, _describe_slowest_rank(breakdown, slowest) if slowest else "No rank has run."]),
    }


def _rank_summary(rank: RankBreakdown) -> dict[str, Any]:
    total = rank.total
    return {
        "rank": rank.rank,
        "role": rank.role,
        "time": total.time,
        "compute": total.compute,
        "exposed_communication": total.exposed_communication,
        "wait": total.wait,
        "hidden_communication": total.hidden_communication,
        "bytes_sent": total.bytes_sent,
        "messages": total.messages,
    }


def _slowest_rank(breakdown: RunBreakdown) -> RankBreakdown | None:
    """Return the rank that ended last, breaking ties by the least stall time."""
    if not breakdown.ranks:
        return None
    last = max(rank.total.end for rank in breakdown.ranks)
    tied = [rank for rank in breakdown.ranks if rank.total.end >= last * (1 - _TIE_TOLERANCE)]
    return min(tied, key=lambda rank: (rank.total.wait + rank.total.exposed_communication, rank.rank))


def _stall_reasons(breakdown: RunBreakdown, slowest: RankBreakdown) -> dict[str, Any]:
    """Return the slowest rank's stalls by cause, longest first, and how long others waited for it."""
    seconds: dict[tuple[str, str, int | None], float] = defaultdict(float)
    for stall in slowest.stalls:
        seconds[stall.kind, stall.reason, stall.peer] += stall.end - stall.begin
    ordered = sorted(seconds.items(), key=lambda item: -item[1])
    return {
        "rank": slowest.rank,
        "stalls": [
            {"kind": kind, "what": reason, "on": peer, "seconds": duration}
            for (kind, reason, peer), duration in ordered
        ],
        "waited_for": sum(
            duration for (_, peer), duration in breakdown.wait_seconds_by_rank_pair().items() if peer == slowest.rank
        ),
    }


def _describe_slowest_rank(breakdown: RunBreakdown, slowest: RankBreakdown) -> str:
    reasons = _stall_reasons(breakdown, slowest)
    total = slowest.total
    share = f"{total.compute / total.time:.0%} of it computing" if total.time > 0 else "doing nothing"
    tied = any(rank.total.end > total.end for rank in breakdown.ranks)
    among = f" (it waited least of those that ended within {_TIE_TOLERANCE:.0%})" if tied else ""
    begin = f"Slowest is rank {slowest.rank}{among}: {format_time(total.time)}, {share}"
    if not reasons["stalls"]:
        end = "it never waited"
    else:
        longest = reasons["stalls"][0]
        noun = "wait" if longest["kind"] == "wait" else "stall"
        cause = stall_label(longest["what"], longest["on"], longest["kind"])
        end = f"longest {noun} {format_time(longest['seconds'])}, in {cause}"
    if reasons["waited_for"] > 0:
        end += f"; others waited {format_time(reasons['waited_for'])} in total for it"
    return f"{begin}; {end}."
