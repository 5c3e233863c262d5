"""A dataset reaches the workers unchanged, and at about its own size."""

import io
import pickle

import numpy as np
import pytest
import torch
from numpy.lib.stride_tricks import sliding_window_view

from geartrain.common.data_pickler import DataPickler
from geartrain.common.lazy_pickle import LazyPickledData, use_lazy_pickle_folder
from tests.runtime.small_task import small_task

VALUES = np.arange(50_000, dtype=np.float32)
VIEWS = {
    "tensor rows": lambda: list(torch.tensor(VALUES).view(100, -1)),
    "tensor windows": lambda: list(torch.tensor(VALUES).unfold(0, 5000, 500)),
    "array rows": lambda: list(VALUES.reshape(100, -1)),
    "overlapping slices": lambda: [VALUES[start : start + 5000][::-1] for start in range(0, 45_000, 500)],
    "sliding windows": lambda: [sliding_window_view(VALUES, 20)],
    "column-major windows": lambda: [sliding_window_view(VALUES.reshape(100, -1).copy("F"), 9, axis=1)],
    "a slice of a large array": lambda: [np.ones(10**6)[:10]],
}


def dumps(value):
    buffer = io.BytesIO()
    DataPickler(buffer).dump(value)
    return buffer.getvalue()


@pytest.mark.parametrize("name", VIEWS)
def test_views_do_not_multiply_their_memory(name):
    rows = VIEWS[name]()
    data = dumps(rows)
    assert len(data) < 2.2 * VALUES.nbytes
    for received, row in zip(pickle.loads(data), rows, strict=True):
        assert type(received) is type(row) and (received == row).all()


def test_a_memory_map_is_opened_again(tmp_path):
    np.save(tmp_path / "tokens.npy", VALUES)
    data = dumps(np.load(tmp_path / "tokens.npy", mmap_mode="r")[100:])
    assert len(data) < 1000 and np.array_equal(pickle.loads(data), VALUES[100:])


def test_tasks_and_deferred_data_use_it(tmp_path):
    rows = VIEWS["tensor rows"]()
    assert len(pickle.dumps(small_task(train_data=rows))) < 1.2 * VALUES.nbytes
    with use_lazy_pickle_folder(tmp_path):
        received = pickle.loads(pickle.dumps(LazyPickledData(rows)))()
    assert len({row.untyped_storage().data_ptr() for row in received}) == 1
