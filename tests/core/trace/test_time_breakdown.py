import sys

import numpy as np
import pytest

from geartrain.core.trace.rank_log import BlockedInterval
from geartrain.core.trace.time_breakdown import compute_run_time_breakdown
from tests.core.trace.logs import KEY, op, rank, record, straggler_run


def time_components(one):
    return one.compute, one.wait, one.exposed_communication, one.hidden_communication, one.communication


def test_stall_is_split_when_last_rank_arrives():
    fast, slow = compute_run_time_breakdown(straggler_run()).ranks
    assert time_components(fast.total) == (4.0, 3.0, 3.0, 0.0, 3.0)
    assert time_components(slow.total) == (7.0, 0.0, 3.0, 0.0, 3.0)
    assert [(s.kind, s.begin, s.end, s.peer) for s in fast.stalls] == [
        ("wait", 2.0, 5.0, 1),
        ("communication", 5.0, 8.0, 1),
    ]
    assert fast.steps[0].times == fast.total


def test_waits_identify_awaited_rank():
    assert compute_run_time_breakdown(straggler_run()).wait_seconds_by_rank_pair() == {(0, 1): 3.0}


def test_transfer_overlapped_with_compute_is_hidden():
    log = rank(0, ops=[op(KEY, 1.0, 6.0)], blocked=[BlockedInterval(5.0, 6.0, KEY, "")], steps=[(0.0, 4.0), (4.0, 8.0)])
    other = rank(1, ops=[op(KEY, 1.0, 6.0)])
    one = compute_run_time_breakdown(record(log, other)).ranks[0]
    assert time_components(one.total) == (9.0, 0.0, 1.0, 4.0, 5.0)
    assert [time_components(step.times) for step in one.steps] == [(4.0, 0.0, 0.0, 3.0, 3.0), (3.0, 0.0, 1.0, 1.0, 2.0)]


def test_overlapping_transfers_count_once():
    ops = [op(("g", n), 1.0 + n, 5.0 + n, peers=(0,)) for n in range(3)]
    assert compute_run_time_breakdown(record(rank(0, ops=ops))).ranks[0].total.communication == 6.0


def test_stall_without_operation_is_unattributed_wait():
    log = rank(0, blocked=[BlockedInterval(1.0, 3.0, None, "", "queue")])
    one = compute_run_time_breakdown(record(log)).ranks[0]
    assert (one.total.wait, one.stalls[0].reason, one.stalls[0].peer) == (2.0, "queue", None)
    assert compute_run_time_breakdown(record(log)).wait_seconds_by_rank_pair() == {(0, None): 2.0}


def background_ring_run():
    """Return a run that blocks at 4 s on a task that sends at 1-3 s and, after waiting, from 6 s."""
    ops = [op(("g", 0), 1.0, 3.0, task_name="ring"), op(("g", 1), 3.0, 8.0, task_name="ring")]
    mine = rank(0, ops=ops, blocked=[BlockedInterval(4.0, 9.0, None, "", "background task ring")])
    return record(mine, rank(1, ops=[op(("g", 0), 1.0, 3.0), op(("g", 1), 6.0, 8.0)]))


def test_wait_for_background_task_is_attributed_to_its_operations():
    one = compute_run_time_breakdown(background_ring_run()).ranks[0]
    assert [(s.kind, s.begin, s.end, s.reason, s.peer) for s in one.stalls] == [
        ("wait", 4.0, 6.0, "all_reduce", 1),
        ("communication", 6.0, 8.0, "all_reduce", 1),
        ("wait", 8.0, 9.0, "background task ring", None),
    ]
    assert time_components(one.total) == (5.0, 3.0, 2.0, 2.0, 4.0)


def test_sleep_is_a_wait_despite_background_communication():
    run = background_ring_run()
    run.logs[0].blocked[0].reason = "sleep"
    assert [(s.kind, s.begin, s.end) for s in compute_run_time_breakdown(run).ranks[0].stalls] == [("wait", 4.0, 9.0)]


def test_background_stalls_do_not_count():
    log = rank(0, ops=[op(KEY, 0.0, 9.0, task_name="side", nbytes=7)], blocked=[BlockedInterval(0.0, 9.0, KEY, "side")])
    total = compute_run_time_breakdown(record(log)).ranks[0].total
    assert (total.wait, total.hidden_communication, total.bytes_sent) == (0.0, 9.0, 7)


def test_wait_is_attributed_to_rank_that_never_posted():
    log = rank(0, ops=[op(KEY, 2.0, -1.0, peers=(0, 1, 2))], blocked=[BlockedInterval(2.0, 10.0, KEY, "")])
    other = rank(2, ops=[op(KEY, 1.0, -1.0, peers=(0, 1, 2))])
    result = compute_run_time_breakdown(record(log, rank(1), other))
    assert result.wait_seconds_by_rank_pair() == {(0, 1): 8.0}
    assert result.ranks[0].total.communication == 0.0


def test_rank_posting_after_completion_causes_no_wait():
    peers = (0, 1, 2)
    root = rank(0, ops=[op(KEY, 3.0, 4.0, peers=peers)])
    early = rank(1, ops=[op(KEY, 1.0, 4.0, peers=peers)], blocked=[BlockedInterval(1.0, 4.0, KEY, "")])
    late_rank = rank(2, ops=[op(KEY, 9.0, 9.5, peers=peers)])
    total = compute_run_time_breakdown(record(root, early, late_rank)).ranks[1].total
    assert (total.wait, total.exposed_communication) == (2.0, 1.0)


def test_last_rank_to_post_does_not_wait():
    log = rank(0, ops=[op(KEY, 2.0, 4.0)], blocked=[BlockedInterval(1.5, 4.0, KEY, "")])
    total = compute_run_time_breakdown(record(log, rank(1, ops=[op(KEY, 1.0, 4.0)]))).ranks[0].total
    assert (total.wait, total.exposed_communication) == (0.0, 2.5)


def test_traffic_belongs_to_step_in_which_it_was_posted():
    ops = [
        op(("g", n), posted, posted + 0.1, nbytes=10**n, messages=1) for n, posted in enumerate((0.5, 1.0, 2.5, 3.0))
    ]
    log = rank(0, ops=ops, steps=[(0.0, 1.0), (1.0, 2.0), (2.0, 3.0)])
    one = compute_run_time_breakdown(record(log)).ranks[0]
    assert [(s.times.bytes_sent, s.times.messages) for s in one.steps] == [(1, 1), (10, 1), (100, 1)]
    assert one.total.bytes_sent == 1111


def test_an_unfinished_step_is_left_out():
    log = rank(0, steps=[(0.0, 1.0)])
    log.steps[0].end = -1.0
    assert compute_run_time_breakdown(record(log)).ranks[0].steps == ()


def test_unterminated_log_ends_at_last_timestamp():
    log = rank(0, ops=[op(KEY, 2.0, -1.0, peers=(0,))], steps=[(0.0, 3.0)], end=0.0)
    assert compute_run_time_breakdown(record(log)).ranks[0].total.end == 3.0


def test_components_sum_to_total_time():
    for one in compute_run_time_breakdown(straggler_run()).ranks:
        total = one.total
        assert total.compute + total.wait + total.exposed_communication == total.time


def breakdown_lines(num_ranks):
    """Return the lines of Python that run to break down twenty all-reduces of `num_ranks` ranks."""
    rng = np.random.default_rng(0)
    peers = tuple(range(num_ranks))
    logs = []
    for number in range(num_ranks):
        entered = np.arange(20) + rng.random(20) / 2
        ops = [op(("g", n), float(t), n + 0.9, peers=peers) for n, t in enumerate(entered)]
        blocked = [BlockedInterval(one.posted, one.done, one.key, "") for one in ops]
        logs.append(rank(number, ops=ops, blocked=blocked, steps=[(float(n), n + 1.0) for n in range(20)], end=20.0))
    run = record(*logs)
    num_lines = 0

    def count(frame, event, argument):
        nonlocal num_lines
        num_lines += event == "line"
        return count

    previous = sys.gettrace()
    sys.settrace(count)
    try:
        assert len(compute_run_time_breakdown(run).ranks) == num_ranks
    finally:
        sys.settrace(previous)
    return num_lines


@pytest.mark.extended
def test_breakdown_work_scales_linearly_with_ranks():
    """Quadratic scaling would give a factor of 16."""
    assert breakdown_lines(256) < 5 * breakdown_lines(64)


def buffered_push(*, straggler: float):
    """Return a run in which the OS buffers worker 0's push at 1 s and the server receives it at 5 s.

    Worker 0 then waits for a pull that ends at 8 s. Worker 1 pushes at `straggler`, and the server waits for it last.
    """
    push = ("g", "p", 0, 2, 1, 0)
    late = ("g", "p", 1, 2, 1, 0)
    pull = ("g", "p", 2, 0, 2, 0)
    worker = rank(
        0,
        ops=[op(push, 1.0, 1.1, kind="send", peers=(0, 2)), op(pull, 1.1, 8.0, kind="recv", peers=(2, 0))],
        blocked=[BlockedInterval(1.0, 1.1, push, ""), BlockedInterval(1.1, 8.0, pull, "")],
    )
    other = rank(1, ops=[op(late, straggler, straggler, kind="send", peers=(1, 2))])
    server = rank(
        2,
        ops=[
            op(push, 0.0, 5.0, kind="recv", task_name="serve", peers=(0, 2)),
            op(late, 0.0, max(5.0, straggler + 0.5), kind="recv", task_name="serve", peers=(1, 2)),
            op(pull, 6.0 if straggler < 5 else straggler + 1, 8.0, kind="send", task_name="serve", peers=(2, 0)),
        ],
        blocked=[
            BlockedInterval(0.0, 5.0, push, "serve"),
            BlockedInterval(5.0, max(5.0, straggler + 0.5), late, "serve"),
        ],
        role="server",
    )
    return record(worker, other, server)


def test_buffered_send_is_in_flight_until_received():
    one = compute_run_time_breakdown(buffered_push(straggler=1.0)).ranks[0]
    assert [(s.kind, s.begin, s.end, s.reason, s.peer) for s in one.stalls] == [
        ("communication", 1.0, 1.1, "send", 2),
        ("communication", 1.1, 5.0, "send", 2),
        ("wait", 5.0, 6.0, "recv", 2),
        ("communication", 6.0, 8.0, "recv", 2),
    ]
    assert time_components(one.total) == (3.0, 1.0, 6.0, 0.0, 6.0)


def test_wait_for_receiver_blocked_on_straggler_stays_a_wait():
    one = compute_run_time_breakdown(buffered_push(straggler=6.0)).ranks[0]
    assert [(s.kind, s.begin, s.end, s.peer) for s in one.stalls][2:] == [
        ("wait", 5.0, 7.0, 2),
        ("communication", 7.0, 8.0, 2),
    ]


def test_lost_worker_is_excluded_after_its_last_step():
    run = record(rank(0, steps=[(0.0, 1.0), (1.0, 2.0)], end=2.0), rank(1, steps=[(0.0, 1.0)], end=1.0))
    run.lost = {1: "was killed"}
    finished = compute_run_time_breakdown(run).finished_steps()
    assert {step: len(workers) for step, workers in finished.items()} == {0: 2, 1: 1}
