"""Tests of non-IID partitions."""

import numpy as np
import pytest
import torch
from torch.utils.data import TensorDataset

import geartrain as gt
from geartrain.common.errors import TaskError
from geartrain.core.task.client_batches import ClientBatches
from geartrain.core.task.data_source import DataSource
from geartrain.core.task.partition import partition_samples

NUMBERS = torch.arange(60)
DATASET = TensorDataset(NUMBERS, NUMBERS % 3)


def loader(partition, rank=0, workers=3, data=DATASET):
    return ClientBatches(DataSource(data, partition=partition), rank=rank, num_workers=workers, batch=12, seed=1)


def read(batches, steps, size=None):
    return torch.cat([batches.take(size).data[0] for _ in range(steps)]).tolist()


@pytest.mark.parametrize("partition", ["sorted", "dirichlet-1e-4", "dirichlet-0.5"])
def test_workers_keep_disjoint_parts_and_reshuffle_them(partition):
    seen = []
    for rank in range(3):
        batches = loader(partition, rank)
        first = read(batches, 5)
        second = read(batches, 5)
        assert first != second
        assert sorted(first) == sorted(second) == sorted(read(batches, 2, size=10))
        seen += first
    assert sorted(seen) == NUMBERS.tolist()


@pytest.mark.parametrize("data", [DATASET, [(number, number % 3) for number in range(60)]])
def test_unequal_local_batches_stay_within_their_parts(data):
    for rank, size in enumerate([7, 1, 4]):
        batches = loader("sorted", rank, data=data)
        batches.set_local_batch_sizes([7, 1, 4])
        assert [number % 3 for number in read(batches, 9)] == [rank] * 9 * size


@pytest.mark.parametrize("concentration", [0.1, 1.0, 100.0])
def test_class_shares_have_the_second_moment_of_the_dirichlet_distribution(concentration):
    labels = np.arange(100_000) % 10
    parts = partition_samples(labels, f"dirichlet-{concentration}", [500] * 200, seed=0)
    squares = [np.square(np.bincount(labels[part]) / 500).sum() for part in parts[:150]]
    assert np.mean(squares) == pytest.approx((concentration + 1) / (10 * concentration + 1), rel=0.1)


def test_resume_continues_and_rejects_another_partition():
    batches = loader("dirichlet-0.5", 1)
    read(batches, 3)
    resumed = loader("dirichlet-0.5", 1)
    resumed.load_state_dict(batches.state_dict())
    assert read(resumed, 4) == read(batches, 4)
    assert not resumed.notes
    with pytest.raises(TaskError, match="partition"):
        loader("iid", 1).load_state_dict(batches.state_dict())


@pytest.mark.parametrize("partition", ["dirichlet", "dirichlet-0", "dirichlet-nan", "random", None])
def test_invalid_partition_is_rejected(partition):
    with pytest.raises(TaskError, match="partition="):
        DataSource(DATASET, partition=partition)


@pytest.mark.parametrize(
    "data", [TensorDataset(NUMBERS), TensorDataset(NUMBERS, NUMBERS / 2), NUMBERS.view(20, 3), set(range(60))]
)
def test_data_without_classes_is_rejected(data):
    with pytest.raises(TaskError, match="partition"):
        loader("sorted", data=data)


@pytest.mark.parametrize(
    "partition",
    [
        [[0], [], [2]],
        [[0], [1, 60], [2]],
        [[0], [-1], [2]],
        [[0], [0.5], [2]],
        [[0], DATASET, [2]],
        lambda client: DATASET if client != 1 else [],
        lambda client: DATASET if client != 1 else [3, 4],
        lambda client: DATASET if client != 1 else {}["file"],
        lambda client: DATASET if client != 1 else set(range(5)),
    ],
)
def test_error_names_the_client(partition):
    with pytest.raises(TaskError, match="client 1"):
        loader(partition).take()


def test_batches_are_weighted_by_the_size_of_their_client():
    partition = [range(30), np.arange(30, 40), torch.arange(40, 60)]
    assert [loader(partition, rank).take().weight for rank in range(3)] == pytest.approx([3 / 6, 1 / 6, 2 / 6])


@pytest.mark.extended
def test_exact_training_matches_one_process_on_the_same_global_batches():
    report = gt.check_strategies("digits:partition=sorted", strategies="ddp", workers=2, steps=2)
    assert report.status == "passed", str(report)
