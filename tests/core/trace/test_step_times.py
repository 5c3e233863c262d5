from geartrain.core.trace.step_times import busiest_rank_bytes, mean_step_statistics
from geartrain.core.trace.time_breakdown import compute_run_time_breakdown
from tests.core.trace.logs import KEY, BlockedInterval, op, rank, record, straggler_run


def test_mean_excludes_warmup_step():
    log = rank(0, steps=[(0.0, 5.0), (5.0, 6.0), (6.0, 8.0)])
    mean = mean_step_statistics(compute_run_time_breakdown(record(log)))
    assert (mean.steps, mean.step_time, mean.compute) == (2, 1.5, 1.5)


def test_single_step_run_has_no_warmup():
    mean = mean_step_statistics(compute_run_time_breakdown(record(rank(0, steps=[(0.0, 5.0)]))))
    assert (mean.steps, mean.step_time) == (1, 5.0)


def test_mean_is_that_of_the_worker_that_takes_longest_in_all():
    """Each worker is slow in another step. Adding up the slower of each step would exceed the length of the run."""
    first = rank(0, steps=[(0.0, 1.0), (1.0, 4.0), (4.0, 5.0)])
    second = rank(1, steps=[(0.0, 1.0), (1.0, 2.0), (2.0, 6.0)])
    assert mean_step_statistics(compute_run_time_breakdown(record(first, second))).step_time == 2.5


def test_tie_selects_worker_that_waited_least():
    mean = mean_step_statistics(compute_run_time_breakdown(straggler_run()))
    assert (mean.step_time, mean.compute, mean.wait, mean.exposed_communication) == (10.0, 7.0, 0.0, 3.0)


def test_parts_are_the_stragglers_although_a_waiting_worker_takes_longer():
    fast = rank(0, ops=[op(KEY, 2.0, 8.0)], blocked=[BlockedInterval(2.0, 8.0, KEY, "")], steps=[(0.0, 10.0)])
    slow = rank(1, ops=[op(KEY, 5.0, 8.0)], blocked=[BlockedInterval(5.0, 8.0, KEY, "")], steps=[(0.5, 10.0)])
    mean = mean_step_statistics(compute_run_time_breakdown(record(fast, slow)))
    assert (mean.step_time, mean.compute, mean.wait, mean.exposed_communication) == (10.0, 6.5, 0.5, 3.0)


def test_with_a_slow_link_the_busiest_worker_does_not_compute_longest():
    sending = rank(0, ops=[op(KEY, 1.0, 10.0)], blocked=[BlockedInterval(1.0, 10.0, KEY, "")], steps=[(0.0, 10.0)])
    computing = rank(1, steps=[(0.0, 4.0)])
    mean = mean_step_statistics(compute_run_time_breakdown(record(sending, computing)))
    assert (mean.compute, mean.exposed_communication, mean.max_compute) == (1.0, 9.0, 4.0)


def test_mean_bytes_stay_integer_when_all_equal():
    mean = mean_step_statistics(compute_run_time_breakdown(straggler_run()))
    assert (mean.bytes_sent, mean.messages) == (100, 2)
    assert isinstance(mean.bytes_sent, int)
    uneven = record(rank(0, ops=[op(("g", 1), 1.0, 2.0, nbytes=3)], steps=[(0.0, 4.0)]), rank(1, steps=[(0.0, 4.0)]))
    assert mean_step_statistics(compute_run_time_breakdown(uneven)).bytes_sent == 1.5


def test_services_do_not_count():
    server = rank(1, ops=[op(("g", 1), 1.0, 2.0, nbytes=1000)], steps=[(0.0, 9.0)], role="server")
    mean = mean_step_statistics(compute_run_time_breakdown(record(rank(0, steps=[(0.0, 4.0)]), server)))
    assert (mean.step_time, mean.bytes_sent) == (4.0, 0)


def test_without_a_finished_step_there_is_no_mean():
    assert mean_step_statistics(compute_run_time_breakdown(record(rank(0)))) is None
    assert mean_step_statistics(compute_run_time_breakdown(record(rank(0, steps=[(0.0, 1.0)]), rank(1)))) is None


def test_traffic_outside_steps_is_excluded():
    """The fast worker begins the last average while the slow one still trains."""
    steps = [(0.0, 1.0), (1.0, 2.0), (2.0, 3.0)]
    every = [op(("g", i), i + 0.5, i + 0.6, nbytes=10) for i in range(3)]
    fast = rank(0, ops=[*every, op(("g", 3), 3.1, 9.0, nbytes=1000)], steps=steps)
    slow = rank(1, ops=every, steps=[(0.0, 1.0), (1.0, 2.0), (2.0, 8.0)])
    log = record(fast, slow)
    assert busiest_rank_bytes(log, compute_run_time_breakdown(log)) == 10


def test_a_server_may_be_the_busiest():
    server = rank(1, ops=[op(("g", i), i + 0.5, i + 0.6, nbytes=30) for i in range(4)], role="server")
    log = record(rank(0, steps=[(0.0, 1.0), (1.0, 2.0), (2.0, 3.0)]), server)
    assert busiest_rank_bytes(log, compute_run_time_breakdown(log)) == 30
    assert busiest_rank_bytes(record(server), compute_run_time_breakdown(record(server))) == 0.0
