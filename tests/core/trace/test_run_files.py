import json

from geartrain.core.trace.chrome_trace import chrome_trace
from geartrain.core.trace.rank_log import BlockedInterval, Span
from geartrain.core.trace.run_files import log_files, to_jsonable
from geartrain.core.trace.time_breakdown import compute_run_time_breakdown
from tests.core.trace.logs import op, rank, record, straggler_run


def step_rows(run):
    lines = log_files(run, compute_run_time_breakdown(run))["steps.jsonl"].splitlines()
    return [json.loads(line) for line in lines]


def test_steps_file_has_one_line_per_rank_and_step():
    rows = step_rows(straggler_run())
    assert rows[0] == {
        "rank": 0,
        "step": 0,
        "loss": 1.0,
        "begin": 0.0,
        "end": 10.0,
        "time": 10.0,
        "compute": 4.0,
        "communication": 3.0,
        "wait": 3.0,
        "exposed_communication": 3.0,
        "hidden_communication": 0.0,
        "bytes": 100,
        "messages": 2,
    }
    assert len(rows) == 2


def test_non_finite_values_are_written_as_null():
    run = straggler_run()
    run.logs[0].steps[0].values["loss"] = float("nan")
    assert step_rows(run)[0]["loss"] is None
    assert to_jsonable({1: (1.5, {"a"}, object)}) == {"1": [1.5, ["a"], "<class 'object'>"]}


def threads(trace, pid):
    return {e["tid"]: e["args"]["name"] for e in trace["traceEvents"] if e["name"] == "thread_name" and e["pid"] == pid}


def slices(trace, pid):
    names = threads(trace, pid)
    return [
        (names[e["tid"]], e["name"], e["ts"], e["dur"])
        for e in trace["traceEvents"]
        if e["ph"] == "X" and e["pid"] == pid
    ]


def test_trace_has_a_thread_per_kind_of_time():
    run = straggler_run()
    assert slices(chrome_trace(run, compute_run_time_breakdown(run)), 0) == [
        ("steps", "step 0", 0.0, 1e7),
        ("compute", "compute", 0.0, 2e6),
        ("compute", "compute", 8e6, 2e6),
        ("wait", "all_reduce for rank 1", 2e6, 3e6),
        ("exposed communication", "all_reduce with rank 1", 5e6, 3e6),
        ("communication", "all_reduce", 5e6, 3e6),
    ]


def test_trace_shows_recorded_compute_spans():
    run = record(
        rank(0, spans=[Span(0.0, 1.0, "mm", "", "compute"), Span(0.0, 4.0, "epoch", ""), Span(1.0, 2.0, "x", "side")])
    )
    assert slices(chrome_trace(run, compute_run_time_breakdown(run)), 0) == [
        ("compute", "mm", 0.0, 1e6),
        ("steps", "epoch", 0.0, 4e6),
        ("background task side", "x", 1e6, 1e6),
    ]


def test_overlapping_transfers_get_separate_rows():
    ops = [op(("g", n), float(n), n + 1.5, peers=(0,)) for n in range(4)]
    trace = chrome_trace(record(rank(0, ops=ops)), compute_run_time_breakdown(record(rank(0, ops=ops))))
    rows = [row for row, name, *_ in slices(trace, 0) if name == "all_reduce"]
    assert sorted(rows) == ["communication", "communication", "communication 2", "communication 2"]


def test_trace_shows_background_task_stalls():
    run = record(
        rank(
            0,
            ops=[op(("g", 0), 0.0, 2.0, task_name="side", peers=(0,))],
            blocked=[BlockedInterval(0.0, 2.0, ("g", 0), "side")],
        )
    )
    assert ("background task side", "waits in all_reduce", 0.0, 2e6) in slices(
        chrome_trace(run, compute_run_time_breakdown(run)), 0
    )


def test_trace_keeps_the_first_steps_only():
    run = record(rank(0, steps=[(float(n), n + 1.0) for n in range(30)], end=30.0))
    trace = chrome_trace(run, compute_run_time_breakdown(run))
    assert (trace["otherData"]["begin"], trace["otherData"]["end"]) == (0.0, 10.0)
    assert max(e["ts"] + e["dur"] for e in trace["traceEvents"] if e["ph"] == "X") == 1e7


def test_trace_window_shrinks_to_event_limit(monkeypatch):
    monkeypatch.setattr("geartrain.core.trace.chrome_trace.MAX_TRACE_EVENTS", 5)
    ops = [op(("g", n), n / 2, n / 2 + 0.25, peers=(0,)) for n in range(40)]
    stepped = record(rank(0, ops=ops, steps=[(float(n), n + 1.0) for n in range(20)], end=20.0))
    script = record(rank(0, ops=ops, end=20.0))
    assert chrome_trace(stepped, compute_run_time_breakdown(stepped))["otherData"]["end"] == 2.0
    assert chrome_trace(script, compute_run_time_breakdown(script))["otherData"]["end"] == 2.5
