"""Builders of small run logs whose totals are easy to check by hand."""

from geartrain.core.trace.rank_log import BlockedInterval, CommOp, RankLog, RunRecord, Span, StepLogEntry

KEY = ("g", 0)


def op(key, posted, done, *, kind="all_reduce", nbytes=100, messages=2, task_name="", peers=(0, 1)):
    return CommOp(key, kind, nbytes, messages, posted, task_name, peers, 200, done)


def rank(number, *, ops=(), blocked=(), steps=(), spans=(), end=10.0, role="worker"):
    marks = [StepLogEntry(i, begin, stop, {"loss": 1.0 / (i + 1)}) for i, (begin, stop) in enumerate(steps)]
    return RankLog(number, role, list(ops), list(blocked), list(spans), marks, {}, end)


def record(*logs, virtual=True, engine="simulated", results=None):
    return RunRecord(engine=engine, logs=list(logs), results=results or [None] * len(logs), wall=0.5, virtual=virtual)


def straggler_run():
    """Two ranks, one step of 10 s: rank 0 enters an all-reduce at 2 s, rank 1 at 5 s; both leave it at 8 s."""
    step = [(0.0, 10.0)]
    fast = rank(0, ops=[op(KEY, 2.0, 8.0)], blocked=[BlockedInterval(2.0, 8.0, KEY, "")], steps=step)
    slow = rank(1, ops=[op(KEY, 5.0, 8.0)], blocked=[BlockedInterval(5.0, 8.0, KEY, "")], steps=step)
    return record(fast, slow)


__all__ = ["KEY", "BlockedInterval", "Span", "straggler_run", "op", "rank", "record"]
