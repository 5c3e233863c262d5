"""Tests of who waits for whom while a checkpoint is saved."""

from contextlib import suppress

import pytest

from geartrain.checkpoint.barrier import CheckpointAbandoned, CheckpointBarrier
from tests.trainer.ranks import Blocked, Ranks


def arrive(ranks, rank, phase="ready", steps=2, value=None, **options):
    """Return the posted values, or None if the rank has to wait."""
    with suppress(Blocked):
        return CheckpointBarrier(ranks.contexts[rank]).arrive_and_wait(phase, steps, value, **options)
    return None


def test_workers_wait_for_each_other_at_the_same_phase_and_step():
    ranks = Ranks(2)
    assert arrive(ranks, 1, phase="written") is None
    assert arrive(ranks, 1, steps=1) is None
    assert arrive(ranks, 0, value="first") is None
    assert arrive(ranks, 1, value="second") == {0: "first", 1: "second"}


def test_services_are_awaited_only_on_request_and_values_come_in_rank_order():
    ranks = Ranks(2, num_services=1)
    assert arrive(ranks, 1) is None
    assert list(arrive(ranks, 0)) == [0, 1]
    assert arrive(ranks, 0, services=True) is None
    assert arrive(ranks, 1, services=True) is None
    assert list(arrive(ranks, 2, services=True)) == [0, 1, 2]


def test_lost_worker_is_not_awaited_and_is_ignored_if_it_wakes_up():
    ranks = Ranks(3)
    arrive(ranks, 2)
    ranks.lose(1)
    with pytest.raises(CheckpointAbandoned):
        arrive(ranks, 1)
    barrier = CheckpointBarrier(ranks.contexts[0])
    assert list(barrier.arrive_and_wait("ready", 2)) == [0, 2]
    assert barrier.live_ranks == {0, 2}


def test_abandoning_releases_only_the_waiters_of_that_checkpoint():
    ranks = Ranks(2)
    CheckpointBarrier(ranks.contexts[1]).abandon(2)
    assert arrive(ranks, 0, steps=3) is None
    with pytest.raises(CheckpointAbandoned):
        arrive(ranks, 0, steps=2)


def test_closing_ends_the_polling_which_never_counts_as_blocked():
    ranks = Ranks(2)
    barrier = CheckpointBarrier(ranks.contexts[0], poll=True)
    log = barrier._coordination_log
    read = log.read

    def read_and_close_when_idle():
        entries = read()
        if not entries:
            barrier.close()
        return entries

    log.read = read_and_close_when_idle
    with pytest.raises(CheckpointAbandoned):
        barrier.arrive_and_wait("ready", 2)


def test_service_gets_the_next_step_that_all_workers_have_reached():
    ranks = Ranks(2, num_services=1)
    for rank in (0, 1):
        for phase, steps in [("ready", 6), ("ready", 2), ("written", 3), ("ready", 4)]:
            arrive(ranks, rank, phase, steps)
    arrive(ranks, 0, steps=8)
    barrier = CheckpointBarrier(ranks.contexts[2])
    assert [barrier.wait_for_workers("ready", after) for after in (0, 2, 4)] == [2, 4, 6]
    with pytest.raises(Blocked):
        barrier.wait_for_workers("ready", 6)
