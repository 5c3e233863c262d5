"""Export of a run as a Chrome trace for https://ui.perfetto.dev.

Each rank is a process with these threads:

    steps           training steps and user-defined spans
    compute         device activity; if the engine does not record it, all time outside stalls
    wait            main-thread stalls for another rank, a queue or a sleep
    exposed         main-thread stalls while data was in flight
    communication   each transfer from `ready` to `done`; overlapping transfers get separate rows
    background task NAME
                    stalls and spans of that task
    faults          faults injected into the rank's node or link

Times are in microseconds, rounded to three decimals. The output is deterministic.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Any

from geartrain.core.trace.intervals import Interval, subtract_intervals
from geartrain.core.trace.rank_log import CommOp, RankLog, RunRecord
from geartrain.core.trace.time_breakdown import RankBreakdown, RunBreakdown, stall_label

MAX_TRACE_STEPS = 10
MAX_TRACE_EVENTS = 200_000

ChromeEvent = dict[str, Any]
TimelineSlice = tuple[float, float, str, str, dict[str, Any]]
"""(begin, end, thread, name, arguments) of an event."""


def chrome_trace(record: RunRecord, breakdown: RunBreakdown) -> dict[str, Any]:
    """Return a JSON-compatible Chrome trace of a run's first steps that communicate, or else of its start.

    It covers at most `MAX_TRACE_STEPS` steps, and fewer if they exceed `MAX_TRACE_EVENTS` events. The metadata records
    the window, and the step with which a timeline should begin.
    """
    steps = sorted({step.step for rank in breakdown.ranks for step in rank.steps})
    busy_step = _first_busy_step(breakdown, steps[1:])
    if busy_step is not None:
        steps = steps[steps.index(busy_step) - 1 :]
    window = _exported_time_window(record, breakdown, steps[:MAX_TRACE_STEPS])
    events: list[ChromeEvent] = []
    for log, rank in zip(record.logs, breakdown.ranks, strict=True):
        faults: list[TimelineSlice] = []
        for incident in record.incidents:
            if log.rank in incident.ranks:
                faults.append((incident.begin, incident.end, "faults", incident.what, {}))
        events.extend(_rank_events(log, rank, window, faults))
    metadata = {"engine": record.engine, "virtual": record.virtual, "begin": window[0], "end": window[1]}
    if busy_step is not None:
        metadata["busy_step"] = busy_step
    return {"displayTimeUnit": "ms", "otherData": metadata, "traceEvents": events}


def _first_busy_step(breakdown: RunBreakdown, steps: Sequence[int]) -> int | None:
    """Return the first of `steps` in which the workers send at least half as much as in any, or None if none sends.

    A strategy like DiLoCo sends nothing, or only a few bytes, for hundreds of steps.
    """
    sent = dict.fromkeys(steps, 0)
    for rank in breakdown.ranks:
        if rank.role == "worker":
            for step in rank.steps:
                if step.step in sent:
                    sent[step.step] += step.times.bytes_sent
    most = max(sent.values(), default=0)
    if not most:
        return None
    return next(step for step in steps if 2 * sent[step] >= most)


def _exported_time_window(record: RunRecord, breakdown: RunBreakdown, steps: Sequence[int]) -> Interval:
    """Return the time range of as many of `steps` as `MAX_TRACE_EVENTS` allows."""
    if not steps:  # the program marks none
        end = max((rank.total.end for rank in breakdown.ranks), default=0.0)
        while _count_events(record, breakdown, (0.0, end)) > MAX_TRACE_EVENTS:
            end /= 2
        return 0.0, end
    begin, end = _time_range_of_steps(breakdown, set(steps))
    while len(steps) > 1 and _count_events(record, breakdown, (begin, end)) > MAX_TRACE_EVENTS:
        steps = steps[: len(steps) // 2]
        _, end = _time_range_of_steps(breakdown, set(steps))
    return begin, end


def _time_range_of_steps(breakdown: RunBreakdown, steps: set[int]) -> Interval:
    chosen = [step.times for rank in breakdown.ranks for step in rank.steps if step.step in steps]
    return min(times.begin for times in chosen), max(times.end for times in chosen)


def _count_events(record: RunRecord, breakdown: RunBreakdown, window: Interval) -> int:
    """Estimate the number of events (transfers, stalls and spans) in a window."""
    count = 0
    for log, rank in zip(record.logs, breakdown.ranks, strict=True):
        count += sum(window[0] <= op.posted < window[1] for op in log.ops)
        count += sum(window[0] <= stall.begin < window[1] for stall in rank.stalls)
        count += sum(window[0] <= span.begin < window[1] for span in log.spans)
    return count


def _rank_events(
    log: RankLog,
    rank: RankBreakdown,
    window: Interval,
    faults: Sequence[TimelineSlice],
) -> Iterator[ChromeEvent]:
    task_names = sorted({b.task_name for b in log.blocked} | {span.task_name for span in log.spans})
    rows = _assign_transfers_to_timeline_rows(_comm_ops_in_window(log, rank, window))
    names = ["steps", "compute", "wait", "exposed communication"]
    names += ["communication" if row == 0 else f"communication {row + 1}" for row in range(len(rows))]
    names += [f"background task {name}" for name in task_names if name]
    if faults:
        names.append("faults")
    tids = {name: tid for tid, name in enumerate(names)}
    yield _metadata_event(rank.rank, "process_name", {"name": f"rank {rank.rank} ({rank.role})"})
    yield _metadata_event(rank.rank, "process_sort_index", {"sort_index": rank.rank})
    for name, tid in tids.items():
        yield _metadata_event(rank.rank, "thread_name", {"name": name}, tid)
        yield _metadata_event(rank.rank, "thread_sort_index", {"sort_index": tid}, tid)
    slices = [*_main_thread_timeline_slices(log, rank), *_background_task_timeline_slices(log), *faults]
    for begin, end, thread, name, args in slices:
        begin = max(begin, window[0])
        end = min(end, window[1])
        if begin < end:
            yield _duration_event(rank.rank, tids[thread], begin, end, name, args)
    for row, transfers in enumerate(rows):
        for begin, end, op in transfers:
            args = {"bytes": op.nbytes, "messages": op.messages, "size": op.size, "ranks": len(op.peers)}
            if len(op.peers) <= 16:
                args["with"] = ", ".join(str(peer) for peer in op.peers)
            args["posted"] = op.posted
            yield _duration_event(rank.rank, tids["communication"] + row, begin, end, op.kind, args)


def _main_thread_timeline_slices(log: RankLog, rank: RankBreakdown) -> Iterator[TimelineSlice]:
    for step in rank.steps:
        yield step.times.begin, step.times.end, "steps", f"step {step.step}", step.values
    computed = [span for span in log.spans if span.task_name == "" and span.kind == "compute"]
    for span in log.spans:
        if span.task_name == "":
            yield span.begin, span.end, "compute" if span.kind == "compute" else "steps", span.name, {}
    if not computed:
        windows = [(step.times.begin, step.times.end) for step in rank.steps] or [(0.0, rank.total.end)]
        for begin, end in subtract_intervals(windows, [(stall.begin, stall.end) for stall in rank.stalls]):
            yield begin, end, "compute", "compute", {}
    for stall in rank.stalls:
        thread = "wait" if stall.kind == "wait" else "exposed communication"
        yield stall.begin, stall.end, thread, stall_label(stall.reason, stall.peer, stall.kind), {}


def _background_task_timeline_slices(log: RankLog) -> Iterator[TimelineSlice]:
    kinds = {op.key: op.kind for op in log.ops}
    for blocked in log.blocked:
        if blocked.task_name:
            what = blocked.reason if blocked.key is None else kinds.get(blocked.key, blocked.reason)
            label = f"waits in {what or 'something else'}"
            yield blocked.begin, blocked.end, f"background task {blocked.task_name}", label, {}
    for span in log.spans:
        if span.task_name:
            yield span.begin, span.end, f"background task {span.task_name}", span.name, {}


_Transfer = tuple[float, float, CommOp]


def _comm_ops_in_window(log: RankLog, rank: RankBreakdown, window: Interval) -> list[_Transfer]:
    """Return a rank's communication operations within a time range as `(start, end, op)`, sorted by start."""
    transfers = []
    for op in log.ops:
        begin = max(rank.op_ready_times.get(op.key, op.posted), op.posted, window[0])
        end = min(op.done if op.done >= 0 else rank.total.end, window[1])
        if begin < end:
            transfers.append((begin, end, op))
    return sorted(transfers, key=lambda transfer: (transfer[0], transfer[1]))


def _assign_transfers_to_timeline_rows(transfers: Iterable[_Transfer]) -> list[list[_Transfer]]:
    """Spread overlapping transfers over separate timeline rows, since Chrome trace events in one row must nest."""
    rows: list[list[_Transfer]] = [[]]
    for transfer in transfers:
        for row in rows:
            if not row or row[-1][1] <= transfer[0]:
                row.append(transfer)
                break
        else:
            rows.append([transfer])
    return rows


def _duration_event(pid: int, tid: int, begin: float, end: float, name: str, args: dict[str, Any]) -> ChromeEvent:
    start = _microseconds(begin)
    length = round(_microseconds(end) - start, 3)
    return {"ph": "X", "pid": pid, "tid": tid, "ts": start, "dur": length, "name": name, "args": args}


def _metadata_event(pid: int, kind: str, args: dict[str, Any], tid: int = 0) -> ChromeEvent:
    return {"ph": "M", "pid": pid, "tid": tid, "name": kind, "args": args}


def _microseconds(seconds: float) -> float:
    return round(seconds * 1e6, 3)
