"""Samples before collation cost only their own memory, and no open files."""

import resource
from dataclasses import dataclass

import psutil
import pytest
import torch
from torch.utils.data import DataLoader, Dataset, IterableDataset, TensorDataset

from geartrain.attach.data.batch_source import BatchSource
from geartrain.attach.data.samples import copy_samples, sample_transport
from geartrain.attach.verification.seeded_data import collate, load_repeatedly, reading_samples

pytestmark = pytest.mark.multi


class Image(torch.Tensor):
    pass


@dataclass
class Sample:
    value: torch.Tensor


class Rows(Dataset):
    def __len__(self):
        return 1200

    def __getitem__(self, index):
        return torch.tensor(index), torch.rand(2).as_subclass(Image)


class Stream(IterableDataset):
    def __iter__(self):
        return map(Rows().__getitem__, range(1200))


@pytest.fixture
def few_files():
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (psutil.Process().num_fds() + 200, limits[1]))
    yield
    resource.setrlimit(resource.RLIMIT_NOFILE, limits)


@pytest.mark.parametrize("dataset", [Rows(), Stream()], ids=["indexed", "stream"])
def test_workers_send_more_samples_than_a_process_can_open_files(dataset, few_files):
    source = BatchSource(DataLoader(dataset, 400, num_workers=1, timeout=30), 1)
    steps = (step.batches for step in source.read_epoch(0, None))
    with reading_samples(source, steps, 0) as loaded:
        assert [int(index) for [batch] in loaded for index, _ in batch] == list(range(1200))


@pytest.mark.parametrize("is_sent", [False, True])
def test_a_copy_keeps_every_kind_of_tensor_but_not_the_rest_of_its_storage(is_sent):
    table = torch.rand(1000, 4)
    rows = [table[1], table[:3, 2], table[2, 2], table[:0], table.bfloat16()[3], table[4].as_subclass(Image)]
    samples = [Sample(row) for row in [*rows, table[5].to_sparse()]]
    pack, unpack = sample_transport(DataLoader([], num_workers=1))
    copies = unpack(pack(samples)) if is_sent else copy_samples(samples)
    for original, copied in zip(samples, copies, strict=True):
        assert type(copied.value) is type(original.value)
        torch.testing.assert_close(copied.value, original.value, rtol=0, atol=0)
    assert max(each.value.untyped_storage().nbytes() for each in copies[: len(rows)]) <= 16
    copies[0].value.zero_()
    assert table.sum(1).all()


def test_a_collator_changes_only_copies_of_its_rows():
    def double(samples):
        return [row.mul_(2) for (row,) in samples]

    source = BatchSource(DataLoader(TensorDataset(torch.ones(1000, 4)), 2, collate_fn=double), 1)
    with reading_samples(source, [[[0, 1]]], 0) as steps:
        [batch] = collate(source, next(steps), 0, has_constant_noise=False)
    assert [row.untyped_storage().nbytes() for row in batch] == [16, 16]
    assert source.dataset.tensors[0].eq(1).all()


@pytest.mark.parametrize("num_workers", [0, 2])
def test_loads_with_one_seed_are_equal_and_leave_no_process(num_workers):
    before = set(psutil.Process().children())
    source = BatchSource(DataLoader(Rows(), 4, num_workers=num_workers), 1)
    first, second = load_repeatedly(source, [[0, 1], [2, 3], [4]], 7, 2)
    torch.testing.assert_close(first, second, rtol=0, atol=0)
    with reading_samples(source, source.first_steps(), 0, max_workers=2) as endless:
        assert len(next(endless)[0]) == 4
    assert set(psutil.Process().children()) <= before
