"""Streams of a GPU on the virtual clock, against times that can be written down by hand."""

from types import SimpleNamespace

import pytest

from geartrain.engines.simulated.core.streams import Streams

MAIN, SIDE, OTHER = (0, 0), (0, 1), (1, 0)


def streams(idle=None):
    return Streams(SimpleNamespace(now=0.0), idle)


def on(rank, stream, *args, **options):
    rank.current = stream
    return rank.launch(*args, **options)


def test_the_host_runs_ahead_until_it_stands_for_a_stream():
    rank = streams()
    assert [rank.launch(1.0, 5.0) for _ in range(3)] == [6.0, 11.0, 16.0]
    assert rank.host.now == 3.0
    assert rank.stand(rank.end()) == 13.0
    assert rank.launch(1.0, 5.0) == 22.0  # the stream was empty, and had to wait for the host


def test_kernels_share_a_device_and_copies_go_beside_them():
    rank = streams()
    assert on(rank, MAIN, 0.0, 5.0) == 5.0
    assert on(rank, SIDE, 0.0, 5.0) == 10.0
    assert on(rank, SIDE, 0.0, 5.0, engine="copy") == 15.0
    assert on(rank, MAIN, 0.0, 5.0) == 15.0
    assert on(rank, OTHER, 0.0, 5.0) == 5.0


def test_what_is_launched_later_takes_the_time_that_is_left_between():
    rank = streams()
    rank.wait(4.0)
    assert on(rank, MAIN, 0.0, 2.0) == 6.0
    assert on(rank, SIDE, 0.0, 5.0) == 7.0  # four seconds before, one after


def test_a_stream_of_high_priority_goes_first_and_what_it_took_is_made_up_for():
    rank = streams()
    rank.urgent.add(SIDE)
    assert on(rank, MAIN, 0.0, 10.0) == 10.0
    assert on(rank, SIDE, 0.0, 3.0) == 3.0
    assert on(rank, MAIN, 0.0, 1.0) == 14.0


def test_an_event_holds_up_the_stream_that_waits_and_not_the_host():
    rank = streams()
    on(rank, SIDE, 0.0, 7.0, engine="copy")
    ready = rank.end(SIDE)
    rank.wait(ready, MAIN)
    assert on(rank, MAIN, 1.0, 2.0) == 9.0
    assert rank.host.now == 1.0
    rank.wait(3.0, MAIN)  # long past for this stream
    assert on(rank, MAIN, 0.0, 2.0) == 11.0


def test_synchronizing_waits_for_all_streams_of_a_device():
    rank = streams()
    on(rank, MAIN, 0.0, 2.0)
    on(rank, SIDE, 0.0, 4.0, engine="copy")
    on(rank, OTHER, 0.0, 9.0)
    assert rank.synchronize(0) == 4.0
    assert rank.synchronize(0) == 0.0
    assert rank.synchronize() == 5.0
    assert streams().synchronize() == 0.0


def test_idle_time_is_told_with_what_it_waited_for():
    told = []
    rank = streams(lambda *what: told.append(what))
    rank.launch(0.0, 2.0)
    rank.wait(5.0, cause="all_reduce")
    rank.launch(0.0, 1.0)
    assert told == [("all_reduce", 2.0, 5.0)]
    rank.wait(8.0, cause="broadcast")
    rank.stand(8.0)
    assert told[1:] == [("broadcast", 6.0, 8.0)]


@pytest.mark.parametrize("kernels", [10, 1000])
def test_old_times_are_forgotten_and_change_nothing(kernels):
    """Pieces with gaps between them, which do not grow together."""
    rank = streams()
    for _ in range(kernels):
        rank.launch(2.0, 1.0)
    assert rank.end() == 2.0 * kernels + 1.0
    assert len(rank._engines[0, "compute"].taken) < 70
