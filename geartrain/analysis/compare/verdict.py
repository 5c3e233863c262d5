"""Summarize which strategy of a comparison is fastest and why."""

from __future__ import annotations

from collections.abc import Sequence

from geartrain.analysis.compare.cell import CellResult
from geartrain.common.units import format_size, format_time
from geartrain.perf.trace.text import format_table_time

_TIE_RATIO = 1.05
"""Two numbers whose ratio is below this are called equal."""


def verdict(results: Sequence[CellResult]) -> str:
    """Name the fastest, second and slowest strategy at each cluster's largest world size.

    Strategies are ranked by step time. The reason given is the time component that differs most. For communication it
    is the first of these that differs: bytes sent by the busiest rank, overlapped time, message count. If a target was
    reached, the first run to reach it is named too.
    """
    parts = []
    for cluster in dict.fromkeys(result.cell.cluster.name for result in results):
        finished = [
            result for result in results if result.cell.cluster.name == cluster and result.mean and not result.error
        ]
        if not finished:
            continue
        max_ranks = max(result.cell.ranks for result in finished)
        ranked = sorted((r for r in finished if r.cell.ranks == max_ranks), key=_step_time)
        parts.append(f"on {cluster} with {max_ranks} workers {_describe_ranking(ranked)}")
    if not parts:
        return "No run finished, so there is nothing to compare."
    text = "; ".join(parts)
    return text[0].upper() + text[1:] + "." + _first_at_target(results)


def _first_at_target(results: Sequence[CellResult]) -> str:
    reached = [(result.time_to_target, i) for i, result in enumerate(results) if result.time_to_target is not None]
    if not reached:
        return ""
    time, first = min(reached)
    return f" First to reach the target: {results[first].cell}, in {format_time(time)}."


def _describe_ranking(ranked: Sequence[CellResult]) -> str:
    first = ranked[0]
    name, time = first.cell.strategy, format_time(_step_time(first))
    if len(ranked) == 1:
        return f"{name} takes {time} a step"
    if _step_time(ranked[-1]) < _TIE_RATIO * _step_time(first):
        return f"all strategies take about {time} a step"
    ties = [r for r in ranked[1:] if _step_time(r) < _TIE_RATIO * _step_time(first)]
    text = f"{name} wins with {time} a step"
    if ties:
        text += " (about as fast: " + ", ".join(str(r.cell.strategy) for r in ties) + ")"
        ranked = [first, ranked[-1]]
    others = ranked[1:2] if len(ranked) == 2 else [ranked[1], ranked[-1]]
    return f"{text}, " + " and ".join(_describe_speedup(first, other) for other in others)


def _describe_speedup(winner: CellResult, loser: CellResult) -> str:
    ratio = _step_time(loser) / _step_time(winner)
    return f"{ratio:.3g} times as fast as {loser.cell.strategy} ({_explain_speedup(winner, loser)})"


def _explain_speedup(winner: CellResult, loser: CellResult) -> str:
    """Describe the largest contributor to the difference in step time."""
    fast, slow = winner.mean, loser.mean
    assert fast is not None and slow is not None
    parts = ("compute", "exposed_communication", "wait")
    largest = max(parts, key=lambda part: float(getattr(slow, part) - getattr(fast, part)))
    if largest == "compute":
        return f"it computes {format_time(fast.compute)} a step instead of {format_time(slow.compute)}"
    if largest == "wait":
        return f"it waits {format_table_time(fast.wait)} a step instead of {format_table_time(slow.wait)}"
    exposed = slow.exposed_communication - fast.exposed_communication
    if loser.max_bytes_sent > _TIE_RATIO * winner.max_bytes_sent:
        return (
            f"its busiest rank sends {format_size(winner.max_bytes_sent)} "
            f"a step instead of {format_size(loser.max_bytes_sent)}"
        )
    if fast.hidden_communication - slow.hidden_communication > exposed / 2:
        return f"it hides {format_time(fast.hidden_communication)} of communication behind compute"
    if slow.messages > _TIE_RATIO * fast.messages:
        return f"a worker sends {fast.messages:.4g} message(s) a step instead of {slow.messages:.4g}"
    return (
        f"it waits {format_time(fast.exposed_communication)} a step for communication instead of "
        f"{format_time(slow.exposed_communication)}"
    )


def _step_time(result: CellResult) -> float:
    return result.mean.step_time if result.mean else float("inf")
