"""Tests that gradient residuals keep their sum when the number of workers changes."""

import pytest
import torch

from geartrain.checkpoint.resharding import LazyWorkerStates, reshard_exchange_state, reshard_residuals


def residuals(value):
    return {"buckets": [torch.tensor([value, -value]), torch.tensor(2 * value)], "nested": {"error": value}}


@pytest.mark.parametrize("expected", [[111], [101, 10], [1, 10, 100], [1, 10, 100, 0, 0]])
def test_each_residual_goes_to_exactly_one_new_worker(expected):
    states = [residuals(value) for value in (1, 10, 100)]
    resharded = [reshard_residuals(states, rank, len(expected)) for rank in range(len(expected))]
    torch.testing.assert_close(resharded, [residuals(value) for value in expected])


def test_worker_keeps_its_local_state_and_gets_the_shared_state_of_the_first():
    states = [{"model": rank, "hooks": {"shared": rank, "residuals": rank + 1, "local": rank}} for rank in range(2)]
    for rank, (residual, local) in enumerate([(1, 0), (2, 1), (0, None), (0, None)]):
        hooks = {"shared": 0, "residuals": residual, "local": local}
        assert reshard_exchange_state(states, rank, 4) == {"model": 0, "hooks": hooks}
    assert reshard_exchange_state([{"model": 0, "hooks": {}}], 1, 2) == {"model": 0, "hooks": {}}


def test_states_are_read_only_on_access():
    read = []
    states = LazyWorkerStates(3, read.append)
    assert len(states) == 3
    states[-1]
    list(states)
    assert read == [2, 0, 1, 2]
