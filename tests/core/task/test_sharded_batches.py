"""Tests that the shards of any number of workers form the same global batches."""

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from geartrain.common.errors import TaskError
from geartrain.core.splits import shard_range
from geartrain.core.task.data_source import DataSource
from geartrain.core.task.sharded_batches import ShardedBatches

DATA = torch.arange(23)


def make_batches(rank=0, num_workers=1, batch=6, seed=0):
    return ShardedBatches(
        DataSource.from_tensors(DATA, DATA), rank=rank, num_workers=num_workers, batch=batch, seed=seed
    )


@given(st.integers(1, 23), st.integers(1, 23), st.integers(0, 3))
def test_shards_concatenate_to_global_batch(num_workers, batch, seed):
    num_workers = min(num_workers, batch)
    alone = make_batches(batch=batch, seed=seed)
    together = [make_batches(rank, num_workers, batch, seed) for rank in range(num_workers)]
    for _ in range(2 * (23 // batch) + 1):
        whole, parts = alone.take(), [worker.take() for worker in together]
        assert torch.equal(torch.cat([part.inputs for part in parts]), whole.inputs)
        assert sum(part.weight for part in parts) == pytest.approx(1.0)  # rounding of n / batch
        assert [part.num_samples for part in parts] == sorted((p.num_samples for p in parts), reverse=True)
        assert whole.weight == 1.0


def test_uneven_shards_concatenate_to_global_batch():
    alone, together = make_batches(batch=11), [make_batches(rank, 3, batch=11) for rank in range(3)]
    for worker in together:
        worker.set_local_batch_sizes([5, 2, 4])
    for _ in range(3):
        parts = [worker.take() for worker in together]
        assert [part.num_samples for part in parts] == [5, 2, 4]
        assert torch.equal(torch.cat([part.inputs for part in parts]), alone.take().inputs)


def test_epochs_have_no_duplicates_and_are_reshuffled():
    batches = make_batches()
    first, second = (torch.cat([batches.take().inputs for _ in range(3)]) for _ in range(2))
    assert len(first.unique()) == len(second.unique()) == 18
    assert not torch.equal(first, second)


def test_local_streams_partition_an_epoch():
    workers = [make_batches(rank, 3) for rank in range(3)]
    taken = [[worker.take(count) for count in (5, 2, 1)] for worker in workers]
    assert [batch.weight for batch in taken[0]] == [5 / 6, 2 / 6, 1 / 6]
    shares = [torch.cat([b.inputs for b in batches])[: len(shard_range(23, 3, r))] for r, batches in enumerate(taken)]
    assert torch.equal(torch.cat(shares).sort().values, DATA)


def test_local_stream_continues_across_epochs():
    at_once, in_pieces = make_batches(batch=23), make_batches(batch=23)
    pieces = [in_pieces.take(count).inputs for count in (23, 20, 7)]
    assert torch.equal(at_once.take(50).inputs, torch.cat(pieces))
    assert torch.equal(pieces[0], make_batches(batch=23).take().inputs)


@given(st.lists(st.sampled_from([None, 1, 4]), max_size=12), st.integers(0, 2))
def test_state_dict_resumes_exactly(takes, rank):
    batches, other = make_batches(rank, 3), make_batches(rank, 3)
    for count in takes:
        batches.take(count)
    other.load_state_dict(batches.state_dict())
    for count in (None, 3, None, 7, None):
        assert torch.equal(batches.take(count).inputs, other.take(count).inputs)


def test_loading_state_of_another_run_raises():
    with pytest.raises(TaskError, match="batch 6, here 8"):
        make_batches(batch=8).load_state_dict(make_batches().state_dict())


@pytest.mark.parametrize(("num_workers", "batch"), [(4, 3), (1, 24), (1, 0)])
def test_invalid_batch_size_raises(num_workers, batch):
    with pytest.raises(TaskError, match="cannot be split"):
        make_batches(0, num_workers, batch)


def test_taking_zero_samples_raises():
    with pytest.raises(TaskError, match="at least one sample"):
        make_batches().take(0)
