"""Tests of the coordination log of real processes."""

import torch.distributed as dist

from geartrain.core.sync.requests import StepPassed
from geartrain.runtime.launch.control_plane import StoreCoordinationLog


def test_discarding_bounds_the_store_and_spares_a_reader_that_is_one_round_behind():
    store = dist.HashStore()
    leader, follower = (StoreCoordinationLog(store, None, "progress") for _ in range(2))
    received = []
    for step in range(20):
        leader.post(StepPassed(step))
        leader.read()
        leader.discard_old_entries()
        received += follower.read()
        assert store.num_keys() <= 2  # the count and the last entry
    assert received == [StepPassed(step) for step in range(20)]
