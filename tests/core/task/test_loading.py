"""Tests of datasets, collation and the splitting of pytree batches."""

import random
import sys
import time
from collections import UserDict
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, IterableDataset, default_collate, get_worker_info

from geartrain.common.errors import TaskError
from geartrain.core.task.batch import Batch
from geartrain.core.task.dry_run import SHARED_LIST_NOTE, validate_task
from tests.core.task.parts import make_task


class Augmented:
    def __len__(self):
        return 14

    def __getitem__(self, index):
        return index + (torch.rand(()).item() + random.random() + np.random.rand()) / 3


class ShuffledStream(IterableDataset):
    """Shuffles with the global generator and with one whose state outlives an epoch."""

    def __init__(self):
        self.rng = random.Random(0)

    def __iter__(self):
        yield from self.rng.sample(torch.randperm(14).tolist(), 14)


def take(batches, count, size=None):
    return [batches.take(size).data.tolist() for _ in range(count)]


@pytest.mark.parametrize("size", [None, 3])
@pytest.mark.parametrize("dataset", [Augmented, ShuffledStream])
def test_random_data_resumes_exactly(dataset, size):
    task = make_task(train_data=dataset())
    original, resumed = (task.batches(1, 2, 4, seed=0) for _ in range(2))
    first = take(original, 5, size)
    resumed.load_state_dict(original.state_dict())
    assert take(original, 5, size) == take(resumed, 5, size) != first
    assert take(task.batches(1, 2, 4, seed=1), 5, size) != first


@pytest.mark.parametrize("size", [None, 2])
def test_workers_read_disjoint_samples_of_a_stream(size):
    task = make_task(train_data=ShuffledStream())
    assert len(np.unique([take(task.batches(rank, 2, 4, 0), 3, size) for rank in range(2)])) == 12


@pytest.mark.extended
@pytest.mark.parametrize("streaming", [False, True])
def test_hugging_face_dataset_matches_dataloader(streaming):
    dataset = pytest.importorskip("datasets").Dataset.from_dict({"x": list(range(9)), "text": list("abcdefghi")})
    dataset = (dataset.to_iterable_dataset() if streaming else dataset).with_format("torch")
    batches = make_task(train_data=dataset, shuffle=False).batches(1, 2, 4, 0)
    for expected in 2 * list(DataLoader(dataset, batch_size=4, drop_last=True)):
        with ThreadPoolExecutor() as thread:  # like a simulated rank
            data = thread.submit(batches.take).result().data
        assert torch.equal(data["x"], expected["x"][2:]) and data["text"] == expected["text"][2:]


def test_nested_batch_is_split_by_sample():
    @dataclass(frozen=True)
    class Sample:
        tokens: UserDict
        names: list
        scale: float

    batch = Batch([Sample(UserDict(ids=torch.arange(3)), list("abc"), 0.5), None], 3, 0.75)
    first, last = batch.split(2)
    assert (first.weight, last.weight, first.shapes, batch.shapes) == (0.5, 0.25, ((2,),), ((3,),))
    assert last.data == [Sample(UserDict(ids=torch.tensor([2])), ["c"], 0.5), None]
    assert batch.to("meta").data[0].tokens["ids"].is_meta


def test_split_batch_makes_shards_and_microbatches():
    graph = {"train_data": range(8), "shuffle": False, "collate_fn": lambda nodes: (torch.eye(8).to_sparse(), nodes)}
    with pytest.raises(TaskError, match="split_batch"):
        make_task(**graph).example_batch(8).split(2)
    task = make_task(**graph, split_batch=lambda batch, start, stop: (batch[0], batch[1][::-1][start:stop]))
    assert [part.data[1] for part in task.batches(1, 2, 8, 0).take().split(2)] == [[0, 1], [2, 3]]


@pytest.mark.parametrize(
    "collate",
    [
        lambda samples: torch.stack(samples, dim=1),  # sequences that are as long as the batch
        lambda samples: torch.stack(2 * [torch.stack(samples)]),  # two views, as many as a worker may have samples
        lambda samples: (torch.stack(samples), [[1, 2, 3] for _ in samples]),
        lambda samples: (torch.stack(samples), [{"label": 1} for _ in samples]),
    ],
)
@pytest.mark.parametrize("batch", [2, 8])
def test_microbatches_are_refused_if_slicing_would_not_select_samples(collate, batch):
    task = make_task(train_data=list(torch.ones(16, 8)), collate_fn=collate)
    with pytest.raises(TaskError, match="split_batch"):
        validate_task(task, batch=batch, has_microbatches=True)


def test_list_that_all_samples_share_is_not_cut_silently():
    task = make_task(collate_fn=lambda samples: (*default_collate(samples), [0, 2, 3], ["name"] * len(samples)))
    with pytest.raises(TaskError, match="split_batch"):
        validate_task(task, batch=3, has_microbatches=True)
    assert validate_task(task, batch=6, has_microbatches=True) == ()
    assert validate_task(task, batch=6, splits_batch=True, has_microbatches=True) == (SHARED_LIST_NOTE.format(3),)


class SelfShardingStream(IterableDataset):
    """Shards by loader worker, as PyTorch recommends and Hugging Face streams do."""

    def __iter__(self):
        worker = get_worker_info()
        return iter(range(worker.id, 8, worker.num_workers) if worker else range(8))


@pytest.mark.multi
def test_loader_workers_skip_no_samples_of_a_stream():
    batches = make_task(train_data=SelfShardingStream(), loader_workers=2).batches(0, 1, 4, 0)
    with batches.prefetching():
        assert take(batches, 2) == [[0, 1, 2, 3], [4, 5, 6, 7]]


def test_stream_that_cannot_be_copied_is_created_again():
    def create():
        stream = SelfShardingStream()
        stream.reader = (line for line in "ab")
        return stream

    assert take(make_task(train_data=create).batches(0, 1, 2, 0), 1) == [[0, 1]]
    with pytest.raises(TaskError, match="pass a function"):
        make_task(train_data=create()).example_batch(2)


@pytest.mark.multi
@pytest.mark.skipif(sys.platform != "linux", reason="elsewhere workers are not forked")
def test_loader_workers_have_their_own_position_in_an_open_file(tmp_path):
    class Bytes(torch.utils.data.Dataset):
        def __len__(self):
            return 32

        def __getitem__(self, index):
            file.seek(index)
            time.sleep(0.002)  # another worker seeks meanwhile
            return torch.tensor([index, *file.read(1)])

    (tmp_path / "rows").write_bytes(bytes(range(32)))
    with (tmp_path / "rows").open("rb", buffering=0) as file:
        batches = make_task(train_data=Bytes(), loader_workers=2).batches(0, 1, 4, 0)
        with batches.prefetching():
            rows = torch.cat([batches.take().data for _ in range(8)])
    assert sorted(rows.tolist()) == [[index, index] for index in range(32)]
