"""Where the lengths of samples come from."""

import pytest
import torch
from torch.utils.data import DataLoader, Dataset, IterableDataset, Subset

from geartrain.attach.data.batch_source import BatchSource
from geartrain.attach.data.lengths import length_reader

ROWS = [{"input_ids": [7] * length, "label": 1} for length in (3, 9, 5, 2)]


class Unreadable(Dataset):
    def __len__(self):
        return len(ROWS)

    def __getitem__(self, index):
        raise AssertionError("a dataset's own code may be slow or random")


class Declared(Unreadable):
    sample_lengths = torch.tensor([3, 9, 5, 2])


class Stream(IterableDataset):
    def __iter__(self):
        return iter(ROWS)


def reader(dataset):
    return length_reader(BatchSource(DataLoader(dataset, 2), 1))


@pytest.mark.parametrize(
    "dataset",
    [ROWS, Subset(ROWS[::-1], [3, 2, 1, 0]), [torch.ones(len(row["input_ids"]), 4) for row in ROWS], Declared()],
)
def test_stored_samples_have_lengths(dataset):
    assert reader(dataset)([1, 3, 0]) == [9, 2, 3]


def test_a_stream_has_its_samples_at_hand():
    assert reader(Stream())(ROWS) == [3, 9, 5, 2]


def test_the_folder_of_a_node_does_not_change_a_length(tmp_path):
    assert reader([(str(tmp_path / "cat.png"), "a cat")])([0]) == [5]


def test_a_dataset_of_the_users_own_is_not_read():
    assert reader(Unreadable()) is None


def test_a_hugging_face_dataset_is_read_without_its_transform():
    datasets = pytest.importorskip("datasets")
    dataset = datasets.Dataset.from_list(ROWS[::-1]).select([3, 2, 1, 0]).with_transform(lambda rows: 1 / 0)
    assert reader(dataset)([1, 3, 0]) == [9, 2, 3]
    assert reader(datasets.Dataset.from_list([{"text": "a"}])) is None
